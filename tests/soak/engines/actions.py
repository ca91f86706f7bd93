# SPDX-License-Identifier: Apache-2.0
"""Does with real engines what operators and their users do."""

import random
import time
from typing import Final

import attrs

from soak.engines.answers import text
from soak.engines.ctrl_c import position
from soak.engines.findings import LOST_HIT, Finding
from soak.engines.in_process import InProcess
from soak.engines.interface import Request
from soak.engines.launcher import Launcher
from soak.engines.models import ADAPTERS, BATCH, MODELS, VERSIONS, copy_files
from soak.engines.pauses import pause_gpu
from soak.engines.promises import OPENING, Prompt, Site
from soak.engines.scenario import Scenario
from soak.engines.server import Server
from soak.engines.session import COME_BACK_S, Session
from soak.engines.users import Users

_STALL_S: Final = 2.5
"""Longer than umbp waits for a read, and than the kernel remembers a file's attributes."""


class Operator:
    """Each public method is an action, apart from ``begin`` and ``end``."""

    def __init__(self, scenario: Scenario, launcher: Launcher, chance: random.Random) -> None:
        self._scenario, self._launcher, self._chance = scenario, launcher, chance
        self._setup, self._model = scenario.setup, MODELS[scenario.setup.model]
        self._shelf, self._folder = launcher.host.shelf, launcher.folder
        self._volume, self._tally, self._site = launcher.volume, launcher.tally, Site()
        names = ADAPTERS[: self._setup.slots[1]] if self._model.has_adapters else ()
        self._versions = dict.fromkeys(names, 0)
        self._users = Users(chance, self._model, names)

    def begin(self) -> None:
        for name in self._versions:
            self._copy_adapter(name)
        self._now = self._start(weights=0)

    def end(self) -> None:
        self._stop(self._now)

    # Users

    def chat(self) -> None:
        self._users.converse(self._now, self._users.some_requests())
        if self._chance.random() < 0.5:
            self._now.settle()

    def abort(self) -> None:
        """Clients leave while their prompts are looked up, loaded, computed or answered."""
        requests = self._users.some_requests()
        if self._chance.random() < 0.5:
            self._now.empty_gpu()
        leaving = [
            attrs.evolve(one, length=40, abort_after=self._chance.choice((0, 0, 1, 3)))
            for one in requests[:2]
        ]
        self._users.converse(self._now, [*leaving, *requests[2:]])
        if self._chance.random() < 0.5:
            self.empty_gpu()
        self._users.converse(self._now, requests[:2])

    def recall(self) -> None:
        """Demands some promised prompts back, from memory and from the disk."""
        now = self._now
        now.settle()
        now.recall(self._some(now.promises.in_memory()))
        on_disk = self._some(now.promises.on_disk())
        now.recall(on_disk, COME_BACK_S)
        self._tally.counts["prompts that had to hit on the disk"] += len(on_disk)

    # Caches, weights and adapters

    def empty_gpu(self) -> None:
        if self._chance.random() < 0.3:
            self._now.promises.unsettled.clear()  # The reset meets their stores.
        self._now.empty_gpu()

    def reset(self) -> None:
        now = self._now
        now.reset(connector=True)
        now.note_reset()
        self._users.converse(now, self._users.chats[-2:])

    def reload_weights(self) -> None:
        now = self._now
        now.weights = 1 - now.weights
        for engine in now.engines:
            engine.reload_weights(self._shelf.weights(self._setup.model, now.weights))
        now.reset(connector=self._chance.random() < 0.5)
        now.promises.change_weights()
        self._users.converse(now, self._users.chats[-2:])

    def update_adapter(self) -> None:
        """Follows the manual. A request may come between the new files and the unloading."""
        now, name = self._now, self._chance.choice(list(self._versions))
        now.settle()
        now.promises.forget(now.variants(name)[0])
        self._versions[name] = (self._versions[name] + 1) % VERSIONS
        now.files[name].append(self._copy_adapter(name))
        theirs = [attrs.evolve(one, adapter=name) for one in self._users.chats[-2:]]
        if self._chance.random() < 0.5:
            self._tally.note("with a request before it is loaded again")
            now.ask(theirs[-1:])
        now.outdate(name)
        for engine in now.engines:
            engine.unload_adapter(name)
            engine.load_adapter(name, self._folder / name)
        del now.files[name][0]
        now.ask(theirs)
        self.recall()

    def pause_gpu(self) -> None:
        pause_gpu(self._now, self._users, self._chance)

    # The disk

    def stall_disk(self) -> None:
        now, had_disk = self._now, self._now.promises.has_disk
        self._users.converse(now, [self._users.new_request()])
        now.empty_gpu()
        if self._chance.random() < 0.5:
            now.ask([self._users.new_request()])  # The stall meets its writes.
        on_disk = self._some(now.promises.on_disk())
        now.promises.lose_disk()
        self._volume.stall()
        for pause_s in (0, _STALL_S):
            time.sleep(pause_s)
            self._users.converse(now, [self._users.new_request()])
            now.settle()
            now.ask(self._users.chats[-1:])
            now.recall(self._some(now.promises.in_memory()))
        # These may miss, but not hang.
        now.ask([now.probe(one) for one in on_disk[:2]])
        self._volume.resume()
        if had_disk:
            self._wait_for_disk(now)
        self.recall()

    def fail_disk(self) -> None:
        """The manual promises no hit from then on, but right answers."""
        self._now.promises.lose_disk()
        self._volume.fail()
        for _ in range(3):
            self._now.promises.forget()
            self._users.converse(self._now, self._users.some_requests())
            self._now.reset(connector=False)
        self._stop(self._now)
        self._volume.repair()
        self._go_on(self._now.weights)

    def damage_disk(self) -> None:
        self._stop(self._now)
        self._volume.damage(self._chance)
        self._site.damage()
        self._go_on(self._now.weights)

    # From one engine to the next

    def restart(self) -> None:
        self._stop(self._now)
        self._go_on(self._now.weights)

    def change_weights(self) -> None:
        self._stop(self._now)
        self._go_on(1 - self._now.weights)

    def kill(self) -> None:
        """``kill -9`` meets the stores and writes of the last requests."""
        requests = self._users.some_requests()
        self._now.announce(requests)
        self._now.engine.ask(requests)
        self._now.engine.process.kill()
        self._now.engine.process.join()
        self._users.chats += requests
        self._go_on(self._now.weights)

    def interrupt(self) -> None:
        """Ctrl-C ends a program while it computes new prompts, and perhaps loads an old one."""
        now, chance = self._now, self._chance
        assert isinstance(now.engine, InProcess)
        new = [self._users.new_request() for _ in range(chance.randint(1, 2))]
        twins = [attrs.evolve(one, prompt=text(chance, len(one.prompt))) for one in new]
        length, loads = chance.choice((1, 1, 3)), chance.random() < 0.3
        if loads:
            now.empty_gpu()
        rehearsal, requests = (
            [attrs.evolve(one, length=length) for one in (*own, *old * loads)]
            for own, old in ((twins, self._users.chats[:1]), (new, self._users.chats[-1:]))
        )
        now.announce([*rehearsal, *requests])
        at = position(self._scenario.seed, self._tally.actions["interrupt"])
        line = now.engine.interrupt(rehearsal, requests, at)
        self._tally.note(f"at {line}" if line else "after the call, which has not reached the line")
        self._tally.lines.update([line] if line else [])
        now.engine.stop()
        self._users.chats += new
        self._go_on(now.weights)

    def start_second(self) -> None:
        """A second engine starts on the disk, may reset, and takes over when the first ends."""
        first, chance, known = self._now, self._chance, self._users.chats[-BATCH:]
        first.settle()
        is_same, resets = chance.random() < 0.5, chance.random() < 0.5
        self._tally.note(
            f"with {'the same' if is_same else 'other'} weights" + ", and reset it" * resets
        )
        second = self._start(first.weights if is_same else 1 - first.weights, has_disk=False)
        self._users.converse(second, self._users.some_requests())
        if resets:
            second.reset(connector=True)
            second.promises.forget()
            self._site.forget(second.weights)
            if is_same:
                self._follow_reset(first, known)
        self.recall()
        self._users.converse(second, [self._users.new_request()])
        second.settle()
        second.recall(self._some(second.promises.in_memory(), second))
        self._stop(first)
        self._now = second
        self._wait_for_disk(second)
        self.recall()

    def _follow_reset(self, first: Session, known: list[Request]) -> None:
        """An engine that shares KV must find none after an equal engine's reset."""
        first.promises.forget()
        if first.twin:
            first.twin.outdate_all()
        if first.promises.has_disk:
            self._site.reset(first.weights)
            first.ask(list({one.prompt[:OPENING]: one for one in known}.values()))
            self._tally.counts["resets that an equal engine had to follow"] += 1
        first.promises.lose_disk()  # It may notice the reset after its next stores.

    def _go_on(self, weights: int) -> None:
        """Starts the next engine, and asks it what the last one has worked on."""
        if not self._setup.has_disk:
            self._site = Site()
        self._now = self._start(weights)
        self._users.converse(self._now, self._users.chats[-3:])
        self.recall()

    def _start(self, weights: int, *, has_disk: bool = True) -> Session:
        kind = Server if self._setup.is_served else InProcess
        session = self._launcher.start(kind, self._site, weights, has_disk=has_disk)
        for name, version in self._versions.items():
            for engine in session.engines:
                engine.load_adapter(name, self._folder / name)
            session.files[name] = [self._shelf.adapter(name, version).name]
        return session

    def _stop(self, session: Session) -> None:
        if self._setup.blocks < max(self._model.blocks):
            session.settle()  # Only this tells whether copies have kept up.
        for engine in session.engines:
            engine.stop()
        session.promises.shut_down()

    def _wait_for_disk(self, session: Session) -> None:
        """Sends new prompts until the engine writes to the disk."""
        if not self._setup.keeps_all:
            return
        give_up_s = time.monotonic() + COME_BACK_S
        before = session.metric("umbp_disk_written_bytes")
        while session.metric("umbp_disk_written_bytes") == before:
            if time.monotonic() > give_up_s:
                raise Finding(LOST_HIT, f"the engine has not used its disk for {COME_BACK_S:g} s")
            session.ask([self._users.new_request()])
            time.sleep(0.3)
        session.promises.has_disk = True

    def _some(self, prompts: list[Prompt], session: Session | None = None) -> list[Prompt]:
        """Returns a batch of those that the engine can be asked for, and at first the newest."""
        prompts = [one for one in prompts if (session or self._now).can_ask(one)]
        return prompts[-1:] + self._chance.sample(prompts[:-1], min(BATCH - 1, len(prompts[:-1])))

    def _copy_adapter(self, name: str) -> str:
        files = self._shelf.adapter(name, self._versions[name])
        copy_files(files, self._folder / name)
        return files.name
