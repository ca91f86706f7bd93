# SPDX-License-Identifier: Apache-2.0
"""Does what happens to two hosts that share a store in a folder."""

import contextlib
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from sick_store import Fault
from store_files import StoreFiles

from soak.engines.findings import CRASH, LOST_FILE, LOST_HIT, Finding
from soak.engines.in_process import InProcess
from soak.engines.launcher import Launcher
from soak.engines.models import ADAPTERS, BATCH, MODELS
from soak.engines.processes import HANG_S
from soak.engines.promises import OPENING, Prompt, Site, full_hit
from soak.engines.scenario import Scenario
from soak.engines.session import COME_BACK_S, Session
from soak.engines.users import Users

_NOTICE_S: Final = 3.0
"""Longer than a pool waits for its store, and than an engine takes to see a new epoch."""
_TRIES_KEPT: Final = 3


class Hosts:
    """Each public method is an action, apart from ``begin`` and ``end``."""

    def __init__(self, scenario: Scenario, launcher: Launcher, chance: random.Random) -> None:
        self._launchers, self._chance = [launcher, launcher.add_host()], chance
        self._setup, self._model = scenario.setup, MODELS[scenario.setup.model]
        self._tally, self._site = launcher.tally, Site()
        self._adapters = ADAPTERS[: self._setup.slots[1]] if self._model.has_adapters else ()
        self._users = Users(chance, self._model, self._adapters)
        self._folder = launcher.store_path
        self._files = StoreFiles(self._folder)

    def begin(self) -> None:
        self._files.add_users_files()
        self._engines = [self._start(launcher) for launcher in self._launchers]
        with self._without_promises():  # The first hosts of a store agree on its epoch.
            self._wait_for_hits()

    def end(self) -> None:
        for session in self._engines:
            session.engine.stop()
        if lost := self._files.lost_files():
            raise Finding(LOST_FILE, f"the store no longer has {', '.join(lost)}")

    # Users, behind a balancer that ignores KV

    def chat(self) -> None:
        for _ in range(3):
            session = self._chance.choice(self._engines)
            self._users.converse(session, self._users.some_requests())
            session.settle()

    def recall(self) -> None:
        """One host must restore each new prompt of the other."""
        writer, reader = self._chance.sample(self._engines, 2)
        prompts = self._store_new(writer, BATCH)
        if self._setup.keeps_all:
            reader.recall(prompts, COME_BACK_S, "in the store")
            self._tally.counts["prompts that had to hit in the store"] += len(prompts)

    # Resets, while the other host answers

    def reset(self) -> None:
        self._reset(lambda session: session.reset(connector=True))

    def reset_store(self) -> None:
        def run(_: Session) -> None:
            command = [sys.executable, "-m", "umbp", "reset", f"file://{self._folder}"]
            done = subprocess.run(command, capture_output=True, timeout=HANG_S, check=False)
            if done.returncode:
                raise Finding(CRASH, f"umbp reset has failed: {done.stderr.decode()}")

        self._reset(run)

    # Faults

    def stall_store(self) -> None:
        """The volume hangs for both hosts."""
        volume = self._launchers[0].volume
        with self._outage():
            volume.stall()
            try:
                self._go_on()
            finally:
                volume.resume()

    def fail_store(self) -> None:
        self._sicken(self._chance.choice((Fault.HANGS, Fault.FAILS)))

    def fill_store(self) -> None:
        self._sicken(Fault.FULL, host_count=2)

    def freeze_listing(self) -> None:
        self._sicken(Fault.STALE)

    def skew_clock(self) -> None:
        self._sicken(self._chance.choice((Fault.AHEAD, Fault.BEHIND)))

    def damage_packs(self) -> None:
        with self._outage():
            self._spoil(small=False)
            self._go_on()

    def damage_epochs(self) -> None:
        """That may act as a reset, but must not undo the last one."""
        with self._without_promises(), self._outage():
            self._spoil(small=True)
            self._go_on()

    def kill_writer(self) -> None:
        """An engine, or the server of ``shared``, dies while it writes a pack."""
        at = self._chance.randrange(2)
        launcher, victim = self._launchers[at], self._engines[at]
        with self._without_promises(), self._outage():
            with launcher.sickness.of(Fault.DIES), contextlib.suppress(Finding):
                requests = [self._users.new_request() for _ in range(2)]
                victim.announce(requests)
                self._users.chats += requests
                victim.engine.ask(requests)
                victim.wait_for_stores()
                time.sleep(_NOTICE_S)
            if launcher.server:
                launcher.server.close()
                launcher.server.start()
            else:
                victim.engine.process.kill()
                victim.engine.process.join()
                self._engines[at] = self._start(launcher)
                self._engines[at].is_promising = False

    def _sicken(self, fault: Fault, host_count: int = 1) -> None:
        self._tally.note(fault.value)
        with self._outage(), contextlib.ExitStack() as faults:
            for launcher in self._chance.sample(self._launchers, host_count):
                faults.enter_context(launcher.sickness.of(fault))
            self._go_on()

    def _spoil(self, *, small: bool) -> None:
        deletes = self._chance.random() < 0.5
        self._tally.note("by deleting" if deletes else "by overwriting")
        if deletes:
            self._files.delete(small=small)
        else:
            self._files.damage(self._chance, small=small)

    @contextlib.contextmanager
    def _outage(self) -> Iterator[None]:
        """Before the fault, each host lists prompts that only the other has in its memory."""
        for session in self._engines:
            self._store_new(session, 2)
        time.sleep(self._chance.choice((0.0, 1.5, 1.5)))
        known = self._users.chats[-BATCH:]
        yield
        self._wait_for_hits()
        for session in self._engines:
            session.empty_gpu()
            session.ask(known)

    @contextlib.contextmanager
    def _without_promises(self) -> Iterator[None]:
        """Host memory may lose its KV at any time in the ``with`` block."""
        for session in self._engines:
            session.promises.give_up()
            session.is_promising = False
        yield
        for session in self._engines:
            session.promises.give_up()
            session.is_promising = True

    def _go_on(self) -> None:
        """Hosts must answer and hit in their memory, at once and after they have noticed."""
        known = self._users.chats[-BATCH:]
        for pause_s, old in ((0.0, known[::2]), (_NOTICE_S, known[1::2])):
            time.sleep(pause_s)
            for session in self._engines:
                self._users.converse(session, [self._users.new_request(), *old])
                session.settle()
                session.recall(session.promises.in_memory()[-BATCH:], place="in memory")

    def _reset(self, reset: Callable[[Session], None]) -> None:
        """Afterwards neither host may find anything, not even in its own cache."""
        resetting, busy = self._chance.sample(self._engines, 2)
        self.recall()
        known = list({one.prompt[:OPENING]: one for one in self._users.chats[-12:]}.values())
        is_over = threading.Event()

        def load() -> None:
            while not is_over.is_set():
                busy.ask([self._users.new_request()])

        with self._without_promises(), ThreadPoolExecutor(1) as thread:
            loading = thread.submit(load)
            try:
                reset(resetting)
            finally:
                is_over.set()
            loading.result()
        self._site.reset(0)
        for index, session in enumerate(self._engines):
            session.ask(known[index::2][-BATCH:])
            session.settle()
        self._tally.counts["resets that another host had to follow"] += 1
        self._wait_for_hits()

    def _store_new(self, writer: Session, count: int) -> list[Prompt]:
        requests = [self._users.new_request() for _ in range(count)]
        self._users.converse(writer, requests)
        writer.settle()
        return [Prompt(one.prompt, writer.variants(one.adapter)[0]) for one in requests]

    def _wait_for_hits(self) -> None:
        """Each host stores new prompts, until the other restores one."""
        give_up_s = time.monotonic() + HANG_S
        for writer, reader in (self._engines, self._engines[::-1]) * self._setup.keeps_all:
            prompts: list[Prompt] = []
            while not self._restores_one(reader, prompts[-_TRIES_KEPT:]):
                if time.monotonic() > give_up_s:
                    raise Finding(LOST_HIT, f"hosts have shared no KV for {HANG_S:g} s")
                prompts += self._store_new(writer, 1)
                time.sleep(1.0)
            self._tally.counts["times that a host had to hit in the store after a fault"] += 1

    def _restores_one(self, reader: Session, prompts: list[Prompt]) -> bool:
        reader.empty_gpu()
        answers = reader.ask([reader.probe(one) for one in prompts])
        reader.empty_gpu()  # Later prompts would hit there what no request has stored.
        return any(
            answer is not None and answer.cached_tokens >= full_hit(prompt, self._model) > 0
            for prompt, answer in zip(prompts, answers, strict=True)
        )

    def _start(self, launcher: Launcher) -> Session:
        session = launcher.start(InProcess, self._site, 0, has_disk=False)
        session.judge_of(0)  # Its start must not fall into a fault.
        for name in self._adapters:
            files = launcher.host.shelf.adapter(name, 0)
            session.engine.load_adapter(name, files)
            session.files[name] = [files.name]
        return session
