# SPDX-License-Identifier: Apache-2.0
"""Does what happens to several engines with one ``shared`` pool, and to its server."""

import contextlib
import random
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import attrs

from soak.engines import held_copies
from soak.engines.findings import LOST_HIT, Finding
from soak.engines.in_process import InProcess
from soak.engines.interface import Engine, Request
from soak.engines.launcher import Launcher
from soak.engines.models import ADAPTERS, BATCH, MODELS, VERSIONS
from soak.engines.pauses import pause_gpu
from soak.engines.promises import OPENING, Promises, Prompt, Site, full_hit
from soak.engines.scenario import Scenario
from soak.engines.server import Server
from soak.engines.session import COME_BACK_S, Session
from soak.engines.shared_pool import CommandServer
from soak.engines.users import Users
from umbp.check.client import ModelAnswer

_RETURN_S: Final = 60.0
"""How long hits may take to return after their server has."""
_SILENCE_S: Final = 3.0
"""Longer than ranks wait for a server before it counts as hung."""


class Fleet:
    """Each public method is an action, apart from ``begin`` and ``end``.

    An engine's own promises last until the next fault. The pool then takes them over.
    """

    def __init__(self, scenario: Scenario, launcher: Launcher, chance: random.Random) -> None:
        assert launcher.server is not None
        self._launcher, self._chance, self._server = launcher, chance, launcher.server
        self._setup, self._model = scenario.setup, MODELS[scenario.setup.model]
        self._shelf, self._tally, self._site = launcher.host.shelf, launcher.tally, Site()
        self._adapters = ADAPTERS[: self._setup.slots[1]] if self._model.has_adapters else ()
        self._users = Users(chance, self._model, self._adapters)
        self._engines: list[Session] = []
        self._reloaded: list[Session] = []
        # What every equal engine must restore: at once, and after a while.
        self._in_memory: dict[Prompt, None] = {}
        self._on_disk: dict[Prompt, None] = {}
        self._writes_all = self._server.disk_path is not None

    def begin(self) -> None:
        """A third engine has other weights."""
        for index in range(self._setup.engines):
            self._start(weights=index // 2)

    def end(self) -> None:
        self._take_over()
        with self._server.last_engines() as server_ends:
            while self._engines:
                self._engines.pop().engine.stop()
        if server_ends:
            self._note_orderly_end()

    # Users, behind a balancer that ignores KV

    def chat(self) -> None:
        for _ in range(3):
            self._users.converse(session := self._any(), self._users.some_requests())
            session.settle()

    def chat_at_once(self) -> None:
        """All engines load and store the same objects at the same time."""
        requests = self._users.some_requests()
        for session in self._engines:
            session.empty_gpu()
            session.announce(requests)
        with ThreadPoolExecutor() as threads:
            answers = list(threads.map(lambda one: one.ask(requests), self._engines))
        self._users.note(requests, answers[0])
        self._take_over()

    def abort(self) -> None:
        requests, session = self._users.some_requests(), self._any()
        session.empty_gpu()
        after = self._chance.choice((0, 0, 1, 3))
        self._users.converse(
            session, [attrs.evolve(one, length=40, abort_after=after) for one in requests]
        )
        session.wait_for_stores()
        self._users.converse(other := self._any(), requests)
        other.settle()

    def recall(self) -> None:
        """Demands from each engine what any equal one has stored."""
        self._take_over()
        self._demand(self._in_memory, 0.0, "in the pool")
        self._demand(self._on_disk, COME_BACK_S, "on the pool's disk")

    # Changes in one engine

    def pause_gpu(self) -> None:
        self._take_over()
        pause_gpu(self._any(), self._users, self._chance)
        self.recall()

    def reset(self) -> None:
        self._take_over()
        self._reset(self._any())
        self.recall()

    def reload_weights(self) -> None:
        """The engine shares no KV from now on. The others keep theirs, unless it resets them."""
        self._take_over()
        session, resets = self._any(), self._chance.random() < 0.5
        session.weights = 1 - session.weights
        session.engine.reload_weights(self._shelf.weights(self._setup.model, session.weights))
        session.reset(connector=resets)
        session.promises = Promises(Site(), self._model, has_disk=False)
        self._reloaded.append(session)
        if resets:
            self._forget(0, 1)
        self._ask_again(self._users.chats[-BATCH:])
        self.recall()

    def update_adapter(self) -> None:
        """Engines then have different adapters under one name."""
        self._take_over()
        session, name = self._any(), self._chance.choice(self._adapters)
        session.engine.unload_adapter(name)
        self._load(session, name, self._chance.randrange(VERSIONS))
        self._ask_again([attrs.evolve(one, adapter=name) for one in self._users.chats[-2:]])
        self.recall()

    # Faults

    def stall_disk(self) -> None:
        """Host memory must hit meanwhile, although the disk does not answer."""
        self.recall()
        self._writes_all = False
        self._launcher.volume.stall()
        self._go_on_without_pool(self._engines, _SILENCE_S)
        self._demand(self._in_memory, 0.0, "in the pool while its disk stalls")
        self._launcher.volume.resume()
        self._wait_for_hits(self._engines)
        self.recall()

    def kill_server(self) -> None:
        """The others fill the new pool while a copy of one engine still has offsets in the old."""

        def fault(_: Session, others: list[Session]) -> None:
            self._server.kill()
            self._in_memory.clear()
            self._writes_all = self._server.disk_path is not None
            self._go_on_without_pool(others)
            self._server.start()
            self._wait_for_hits(others)

        self._during_a_copy(fault)

    def stop_server(self) -> None:
        """One engine's copy ends while the server is stopped."""

        def afterwards() -> None:
            self._go_on_without_pool(self._engines, _SILENCE_S)
            stop.close()

        with contextlib.ExitStack() as stop:
            self._during_a_copy(lambda *_: stop.enter_context(self._server.stopped()), afterwards)

    def restart_server(self) -> None:
        """SIGTERM ends the command. One engine may reset before a new server starts."""
        assert isinstance(self._server, CommandServer)
        self._take_over()
        self._server.terminate()
        self._note_orderly_end()
        self._go_on_without_pool(self._engines)
        if self._chance.random() < 0.3:
            self._tally.note("with a reset meanwhile")
            self._reset(self._any())
        self._server.start()
        self._wait_for_hits(self._engines)
        self.recall()

    def kill_engine(self) -> None:
        def fault(victim: Session, others: list[Session]) -> None:
            victim.engine.process.kill()
            self._engines = others
            self._go_on_beside(others)

        weights = self._during_a_copy(fault).weights
        self._start(weights)
        self._ask_again(self._users.chats[-BATCH:])
        self.recall()

    def stop_engine(self) -> None:
        def fault(victim: Session, others: list[Session]) -> None:
            with victim.engine.process.stopped():
                self._go_on_beside(others)

        self._during_a_copy(fault)

    def restart_engines(self) -> None:
        """Their own server ends after the last one, and a command outlives them."""
        self.end()
        self.begin()
        self.recall()

    # Maintenance

    def clean_folder(self) -> None:
        """The pool must keep its KV, and a new engine must find the same server."""
        self.recall()
        self._server.clean_folder()
        self._go_on_without_pool(self._engines)
        self._server.wait_until_whole()
        self._check_after_maintenance()

    def change_disk(self) -> None:
        """The command restarts with another size, and gets, loses or swaps its disk."""
        assert isinstance(self._server, CommandServer)
        server, volume = self._server, self._launcher.volume.path
        self._take_over()
        server.terminate()
        disks = [one for one in (volume / "kv", volume / "new", None) if one != server.disk_path]
        size = "640MiB" if self._setup.pool != "small" else server.capacity_bytes
        server.change(size, self._chance.choice(disks))
        self._tally.note("to a disk" if server.disk_path else "to no disk")
        self._note_orderly_end()
        self._on_disk.clear()
        server.start()
        self._wait_for_hits(self._engines)
        self._check_after_maintenance()

    def delete_disk(self) -> None:
        """An engine starts without the disk. A backup then brings back KV from before a reset."""
        if (path := self._server.disk_path) is None:
            return
        self.recall()
        backup, known = self._launcher.folder / "backup", self._users.chats[-BATCH:]
        path = self._launcher.volume.behind(path)
        with contextlib.suppress(shutil.Error):  # The server's files come and go.
            shutil.copytree(path, backup)
        while path.exists():
            shutil.rmtree(path, ignore_errors=True)
        self._on_disk.clear()
        self._in_memory.clear()  # The pool's memory may lack a part that only the disk had.
        self._writes_all = False
        time.sleep(_SILENCE_S)
        self._check_after_maintenance(misses_disk=not self._launcher.volume.SHOWS_DELETION)
        self._end_everything()
        shutil.rmtree(path, ignore_errors=True)
        shutil.move(backup, path)
        time.sleep(_SILENCE_S)  # FUSE remembers the old files for a while.
        self.begin()
        self._ask_again(known)
        self.recall()

    def restart_host(self) -> None:
        """Only the disk is left. It must have the last reset, and the KV since then."""
        known = self._users.chats[-BATCH:]
        self.reset()
        self.chat()
        self._end_everything()
        self._server.clean_folder()
        self.begin()
        self.recall()
        self._ask_again(known)

    def _check_after_maintenance(self, *, misses_disk: bool = False) -> None:
        """A new engine and the old ones must find each other's KV, and follow the same resets."""
        self._take_over()
        old = self._engines.pop(self._chance.randrange(len(self._engines)))
        old.engine.stop()
        self._start(old.weights if self._sharing([old]) else 0)
        self._wait_for_hits(self._engines)
        self.recall()
        self._reset(self._chance.choice((self._engines[0], self._engines[-1])), misses_disk)
        self._tally.counts["times that all engines had to share after maintenance"] += 1

    def _end_everything(self) -> None:
        self.end()
        if isinstance(self._server, CommandServer):
            self._server.terminate()
            self._note_orderly_end()

    def _during_a_copy(
        self,
        fault: Callable[[Session, list[Session]], object],
        afterwards: Callable[[], None] = lambda: None,
    ) -> Session:
        """Calls ``fault`` with an engine whose copy waits, and with the others. Returns the one."""
        victim, kind = self._any(), self._chance.choice(held_copies.KINDS)
        requests = [self._users.new_request() for _ in range(2)]
        if kind == "load":
            victim.ask(requests)
        victim.empty_gpu()
        victim.announce(requests)
        self._users.chats += requests
        self._take_over()

        def script(engine: Engine) -> list[ModelAnswer | None]:
            with ThreadPoolExecutor(1) as thread:
                with held_copies.holding(engine.process.log, kind) as is_held:
                    answers = thread.submit(engine.ask, requests)
                    while not (is_held() or answers.done()):
                        time.sleep(0.01)
                    when = f"in the middle of a {kind}" if is_held() else "between copies"
                    self._tally.note(when)
                    self._tally.counts[f"faults {when}"] += 1
                    fault(victim, [one for one in self._engines if one is not victim])
                return answers.result() if engine.process.is_alive() else [None] * len(requests)

        victim.ask(requests, script)
        afterwards()
        self._wait_for_hits(self._engines)
        self._ask_again(requests)
        self.recall()
        return victim

    def _go_on_without_pool(self, sessions: list[Session], pause_s: float = 0.0) -> None:
        """Engines must answer, both at once and after they have noticed."""
        for pause in sorted({0.0, pause_s}):
            time.sleep(pause)
            for session in sessions:
                requests = [self._users.new_request(), *self._users.chats[-2:]]
                self._users.converse(session, requests)
                session.promises.give_up()

    def _go_on_beside(self, others: list[Session]) -> None:
        """They ask for what the missing engine was copying, and their own hits must not suffer."""
        theirs = self._users.chats[-2:]
        for session in others:
            session.ask(theirs)
            self._users.converse(session, [self._users.new_request() for _ in range(BATCH)])
            session.settle()
            session.recall(session.promises.in_memory())

    def _wait_for_hits(self, sessions: list[Session]) -> None:
        """Each engine stores new prompts, until an equal engine or itself restores one."""
        give_up_s = time.monotonic() + _RETURN_S
        for session in sessions:
            session.promises.give_up()
        for writer in sessions if self._setup.keeps_all else ():
            while not self._passes_on(writer, sessions):
                if time.monotonic() > give_up_s:
                    raise Finding(LOST_HIT, f"hits have not returned within {_RETURN_S:g} s")
                time.sleep(0.3)
            self._tally.counts["times that an engine had to hit after a fault"] += 1

    def _passes_on(self, writer: Session, sessions: list[Session]) -> bool:
        request = self._users.new_request()
        prompt = Prompt(request.prompt, writer.variants(request.adapter)[0])
        writer.ask([request])
        writer.settle()
        writer.promises.give_up()
        shares = bool(self._sharing([writer]))
        equals = [one for one in self._sharing(sessions) if shares and one.can_ask(prompt)]
        reader = next((one for one in equals if one is not writer), writer)
        reader.reset(connector=False)
        (answer,) = reader.ask([reader.probe(prompt)])
        assert answer is not None
        has_hit = answer.cached_tokens >= full_hit(prompt, self._model) > 0
        if has_hit and shares:
            self._in_memory[prompt] = None
        return has_hit

    def _demand(self, prompts: dict[Prompt, None], patience_s: float, place: str) -> None:
        for session in self._sharing(self._engines):
            own = [one for one in prompts if session.can_ask(one)]
            some = own[-2:] + self._chance.sample(own[:-2], min(BATCH - 2, len(own[:-2])))
            session.recall(some, patience_s, place)
            self._tally.counts[f"prompts that had to hit {place}"] += len(some)

    def _ask_again(self, requests: list[Request]) -> None:
        """Shows in each engine whether the pool has wrong KV for these."""
        for session in self._engines:
            session.empty_gpu()
            session.ask(requests)
            session.settle()

    def _reset(self, session: Session, misses_disk: bool = False) -> None:
        """Equal engines must then find nothing, not even in their own cache.

        That also holds if the reset ``misses_disk``, and so reports a failure.
        """
        if misses_disk:
            session.empty_gpu()
            session.engine.reset(connector=True)
        else:
            session.reset(connector=True)
        if not self._sharing([session]):
            session.promises.reset(session.weights)
            self._forget(0, 1)
            return
        self._forget(session.weights)
        self._site.reset(session.weights)
        known = list({one.prompt[:OPENING]: one for one in self._users.chats[-12:]}.values())
        equals = [one for one in self._sharing(self._engines) if one.weights == session.weights]
        for index, one in enumerate(equals):
            one.ask(known[index :: len(equals)][:BATCH])
            one.settle()
        self._tally.counts["resets that an equal engine had to follow"] += len(equals) - 1

    def _take_over(self) -> None:
        """Later prompts are promised only if they are new. Another engine may be storing others."""
        for session in self._engines:
            session.settle()
        for session in self._engines:
            if self._sharing([session]):
                self._in_memory.update(dict.fromkeys(session.promises.in_memory()))
            session.promises.give_up()

    def _note_orderly_end(self) -> None:
        if self._writes_all:
            self._on_disk |= self._in_memory
        self._in_memory.clear()
        self._writes_all = self._server.disk_path is not None

    def _forget(self, *weights: int) -> None:
        for prompts in (self._in_memory, self._on_disk):
            for prompt in [one for one in prompts if one.variant.weights in weights]:
                del prompts[prompt]

    def _sharing(self, sessions: list[Session]) -> list[Session]:
        return [one for one in sessions if one not in self._reloaded]

    def _any(self) -> Session:
        return self._chance.choice(self._engines)

    def _start(self, weights: int) -> None:
        kind = Server if self._setup.is_served else InProcess
        self._engines.append(self._launcher.start(kind, self._site, weights, has_disk=False))
        self._engines[-1].judge_of(weights)  # Its start must not fall into a fault.
        for name in self._adapters:
            self._load(self._engines[-1], name, 0)

    def _load(self, session: Session, name: str, version: int) -> None:
        files = self._shelf.adapter(name, version)
        session.engine.load_adapter(name, files)
        session.files[name] = [files.name]
