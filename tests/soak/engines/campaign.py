# SPDX-License-Identifier: Apache-2.0
"""Runs scenarios with real engines until the time is over."""

import contextlib
import importlib.metadata
import os
import random
import shutil
import signal
import tempfile
import threading
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import sick_store

from lab.releases import vllm_is_before
from soak.engines import held_copies, plugins
from soak.engines.actions import Operator
from soak.engines.answers import Judges
from soak.engines.findings import SOAK_ERROR, Finding
from soak.engines.fleet import Fleet
from soak.engines.hosts import Hosts
from soak.engines.launcher import Host, Launcher
from soak.engines.models import MODELS, Shelf
from soak.engines.processes import START_S, Processes, Stopped
from soak.engines.scenario import Scenario, draw
from soak.engines.summary import Summary, Tally
from soak.engines.trainer import Trainer
from soak.engines.volumes import best_volume

_PROGRESS_S: Final = 30


def soak(seeds: Iterator[int], first: int, jobs: int, seconds: float) -> tuple[bool, bool]:
    """Begins no action after ``seconds``. Returns whether any has failed, and if Ctrl-C came."""
    end_s, gpus = time.monotonic() + seconds, _count_gpus()
    print(
        f"soak: engines of vLLM {importlib.metadata.version('vllm')} on a"
        f" {'GPU' if gpus else 'CPU'}, seeds from {first}, {jobs} at a time",
        flush=True,
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Mounts must not stay.
    folder = Path(tempfile.mkdtemp(prefix="umbp-soak-")).resolve()
    campaign, was_interrupted = _Campaign(folder, gpus, seeds, end_s), False
    try:
        campaign.run(jobs)
    except KeyboardInterrupt:
        was_interrupted = True
    finally:
        campaign.stop()
    if not campaign.summary.failures:
        shutil.rmtree(folder)
    print(campaign.summary.text(), flush=True)
    return bool(campaign.summary.failures), was_interrupted


def _count_gpus() -> int:
    if not any(map(os.path.exists, ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg"))):
        return 0  # This spares the import.
    import torch

    return torch.cuda.device_count()


class _Campaign:
    """Each job is a thread, which only waits for the processes of its engines."""

    def __init__(self, folder: Path, gpus: int, seeds: Iterator[int], end_s: float) -> None:
        self._folder, self._seeds, self._end_s = folder, seeds, end_s
        self._most_ranks = gpus or 2
        self._models = [name for name, one in MODELS.items() if not vllm_is_before(*one.release)]
        volume, shelf = best_volume(folder / "trial"), Shelf(folder / "models")
        plugins.register(held_copies, folder / "plugins")
        plugins.register(sick_store, folder / "plugins")
        processes = Processes(folder / "imports.log", on_gpu=gpus > 0)
        self._host = Host(processes, shelf, Judges(processes, shelf, folder), volume)
        self._threads: list[threading.Thread] = []
        self.summary = Summary(volume.NAME)

    def run(self, jobs: int) -> None:
        processes = self._host.processes
        writer = processes.start(self._folder / "models.log", {})
        writer.call(self._host.shelf.fill, self._models, processes.on_gpu, limit_s=START_S)
        writer.end()
        for _ in range(jobs):
            self._threads.append(threading.Thread(target=self._work))
            self._threads[-1].start()
        shown_s = time.monotonic()
        while any(one.is_alive() for one in self._threads):
            time.sleep(0.2)
            if time.monotonic() > shown_s + _PROGRESS_S:
                shown_s = time.monotonic()
                print(self.summary.progress(), flush=True)

    def stop(self) -> None:
        self._host.processes.stop()
        for thread in self._threads:
            thread.join()

    def _work(self) -> None:
        for seed in self._seeds:
            self._run(draw(seed, self._models, self._most_ranks))
            if time.monotonic() > self._end_s or self._host.processes.is_stopped:
                return

    def _run(self, scenario: Scenario) -> None:
        folder, tally = self._folder / f"seed-{scenario.seed}", self.summary.begin()
        folder.mkdir()
        try:
            self._play(scenario, folder, tally)
            shutil.rmtree(folder)
        except (Exception, Stopped) as error:
            if self._host.processes.is_stopped:
                return
            finding = error
            if not isinstance(finding, Finding):
                finding = Finding(SOAK_ERROR, traceback.format_exc())
            (folder / "actions.log").write_text("\n".join([*tally.story, traceback.format_exc()]))
            self.summary.add_failure(scenario, tally, finding, folder)
            print(f"soak: seed {scenario.seed} fails in {tally.story[-1]}: {finding}", flush=True)
        self.summary.add(scenario, tally)

    def _play(self, scenario: Scenario, folder: Path, tally: Tally) -> None:
        chance, setup = random.Random(scenario.seed), scenario.setup
        kind = Trainer if setup.is_trained else Fleet if setup.engines > 1 else Operator
        kind = Hosts if setup.has_store else kind
        tally.story.append("start")
        with contextlib.closing(Launcher(setup, self._host, folder, tally)) as launcher:
            actor = kind(scenario, launcher, chance)
            actor.begin()
            for index, action in enumerate(scenario.actions):
                if time.monotonic() > self._end_s:
                    break
                # Timing changes how often an action draws, which must not change the next one.
                chance.seed(f"{scenario.seed} {index}")
                tally.story.append(action)
                getattr(actor, action)()
                tally.actions[action] += 1
            actor.end()
