# SPDX-License-Identifier: Apache-2.0
"""Starts the engines of a scenario, and ends all that is left of them."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs
from sick_store import Sickness

from soak.engines import held_copies
from soak.engines.answers import Judges
from soak.engines.interface import Engine
from soak.engines.models import MODELS, Shelf, engine_settings
from soak.engines.processes import Process, Processes
from soak.engines.promises import Promises, Site
from soak.engines.scenario import Setup
from soak.engines.session import Session
from soak.engines.shared_pool import CommandServer, OwnServer
from soak.engines.summary import Tally
from soak.engines.twin import Twin
from soak.engines.volumes import Volume


@attrs.frozen
class Host:
    """What all scenarios of a soak share."""

    processes: Processes
    shelf: Shelf
    judges: Judges
    volume: type[Volume]


class Launcher:
    """Keeps the logs, the volume and the pool's server of one scenario in a folder.

    Attributes:
        sickness: What these engines and their server suffer from their store.
    """

    def __init__(
        self, setup: Setup, host: Host, folder: Path, tally: Tally, volume: Volume | None = None
    ) -> None:
        self.host, self.folder, self.tally = host, folder, tally
        is_used = setup.has_disk or setup.has_store
        self.volume = volume or (host.volume if is_used else Volume)(folder)
        self.store_path, self.sickness = self.volume.path / "kv", Sickness(folder / "sickness")
        self._owns_volume, self._others = volume is None, list[Launcher]()
        self._setup, self._model = setup, MODELS[setup.model]
        self._processes: list[Process] = []
        self._count = 0
        self.server: OwnServer | None = None
        if setup.backend == "shared":
            kind = OwnServer if setup.starts_server else CommandServer
            self.server = kind(folder, self._sizes("capacity_bytes"), self._store_variables)

    def add_host(self) -> "Launcher":
        """Returns the launcher of another host with the same volume. ``close`` ends it, too."""
        (folder := self.folder / f"host-{len(self._others) + 1}").mkdir()
        self._others.append(Launcher(self._setup, self.host, folder, self.tally, self.volume))
        return self._others[-1]

    @property
    def _store_variables(self) -> dict[str, str]:
        return self.sickness.variables if self._setup.has_store else {}

    def start(
        self, kind: Callable[[Process], Engine], site: Site, weights: int, *, has_disk: bool = True
    ) -> Session:
        """Without ``has_disk``, another engine still has the disk."""
        setup, self._count = self._setup, self._count + 1
        if self.server:
            self.server.start()
        engine = self._start(kind, "engine", weights, kv_transfer_config=self._transfer_config())
        self.tally.counts["engines"] += 1
        promises = Promises(site, self._model, has_disk=has_disk and setup.has_disk)
        judge_of = functools.partial(self.host.judges.of, setup.model)
        session = Session(engine, setup, weights, promises, judge_of, self.tally)
        if setup.has_twin:
            room = setup.blocks // self._model.groups * self._model.unit
            session.twin = Twin(self._start(kind, "twin", weights), room)
        return session

    def close(self) -> None:
        for other in self._others:
            other.close()
        for process in self._processes:
            process.kill()
        if self.server:
            self.server.close()
        if self._owns_volume:
            self.volume.close()
        for process in self._processes:
            process.join()

    def _start(
        self, kind: Callable[[Process], Engine], role: str, weights: int, **more: Any
    ) -> Engine:
        setup, processes = self._setup, self.host.processes
        arguments, variables = engine_settings(
            setup.model, setup.ranks, on_gpu=processes.on_gpu, stages=setup.stages
        )
        arguments |= more | {
            "model": str(self.host.shelf.weights(setup.model, weights)),
            "num_gpu_blocks_override": setup.blocks,
            "max_num_batched_tokens": setup.step_tokens,
        }
        if self._model.has_adapters:
            arguments["max_loras"], arguments["max_cpu_loras"] = setup.slots
        if processes.on_gpu and setup.is_trained and setup.allows("sleep"):
            arguments["enable_sleep_mode"] = True  # A CPU sleeps without it, and frees nothing.
        log = self.folder / f"{role}-{self._count}.log"
        if not setup.is_trained:
            variables = variables | {held_copies.VARIABLE: str(log)}
        variables = variables | self.volume.variables | self._store_variables
        self._processes.append(processes.start(log, variables))
        engine = kind(self._processes[-1])
        engine.start(arguments)
        return engine

    def _sizes(self, capacity_option: str) -> dict[str, str]:
        small = "8MiB" if self._model.has_state or self.host.processes.on_gpu else "2MiB"
        sizes = {capacity_option: small if self._setup.pool == "small" else "512MiB"}
        if self._setup.has_disk:
            sizes |= {"disk_path": str(self.volume.path / "kv"), "disk_capacity_bytes": "1GiB"}
        if self._setup.has_store:
            sizes |= {"store_url": f"file://{self.store_path}", "store_capacity_bytes": "1GiB"}
        return sizes

    def _transfer_config(self) -> dict[str, Any]:
        setup = self._setup
        options = {
            **(self.server.options if self.server else self._sizes("total_capacity_bytes")),
            "lazy_offload": setup.pool == "lazy",
            "lookup_async": setup.lookup_async,
            "lookup_timeout_ms": 10_000,  # The host may be busy.
        }
        if setup.forces_overlap:
            options["load_overlap"] = True
        return {
            "kv_connector": "UMBPConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": options,
        }
