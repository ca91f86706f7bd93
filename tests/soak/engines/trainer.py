# SPDX-License-Identifier: Apache-2.0
"""Does with a real engine what trainers do in reinforcement learning.

Each program leaves no doubt about the weights and the adapter that vLLM answers with. So an adapter
that vLLM may evict never differs from its files for long, and none of them lacks files.
"""

import itertools
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import attrs

from lab.releases import vllm_is_before
from soak.engines.answers import text
from soak.engines.findings import REFUSED_RESET, SOAK_ERROR, Finding
from soak.engines.interface import Request
from soak.engines.launcher import Launcher
from soak.engines.models import ADAPTERS, BATCH, MODELS, NORMS, SETTINGS, VERSIONS
from soak.engines.promises import Prompt, Site
from soak.engines.scenario import Scenario
from soak.engines.training_calls import Handle, Trained
from soak.engines.users import Users
from umbp.check.client import ModelAnswer

_WEIGHTS: Final = (0, *NORMS, *SETTINGS)
_WITH_FILES: Final = (
    *["unload"] * 3,
    "unload and add",
    "a new id",
    "load_inplace in add_lora",
    "load_inplace in generate",
)
_LONG: Final = 600
"""A request with so many tokens to go keeps its slot until the trainer aborts it."""


@attrs.define
class _Adapter:
    """``loaded`` is the version that vLLM answers with, and ``written`` that of the files.

    ``changes_loader``: vLLM's loader has read it, and the trainer's will read it next.
    """

    handle: Handle
    loaded: int = 0
    written: int = 0
    changes_loader: bool = False


class Trainer:
    """Each public method is an action, apart from ``begin`` and ``end``."""

    def __init__(self, scenario: Scenario, launcher: Launcher, chance: random.Random) -> None:
        self._setup, self._launcher, self._chance = scenario.setup, launcher, chance
        self._shelf, self._tally, self._site = launcher.host.shelf, launcher.tally, Site()
        model, self._numbers = MODELS[self._setup.model], itertools.count(1)
        names = ADAPTERS if model.has_adapters else ()
        self._adapters = {one: _Adapter(Handle(one, next(self._numbers), one)) for one in names}
        self._evicts = self._setup.slots[1] < len(names)
        self._users = Users(chance, model, names)

    def begin(self, weights: int = 0) -> None:
        self._now = self._launcher.start(Trained, self._site, weights)
        self._has_own_loader = False
        for name, adapter in self._adapters.items():
            adapter.handle = attrs.evolve(adapter.handle, folder=adapter.handle.folder or name)
            self._write(adapter, adapter.written)
            self._expect(adapter, adapter.written)
            self._each(Trained.use_adapter, adapter.handle)

    def end(self) -> None:
        self._each(Trained.stop)

    def resume(self) -> None:
        """The next run must find no KV on the disk that other weights or adapters have computed."""
        self.end()
        if self._chance.random() < 0.5:
            self.begin()
            self._train()  # Before the first request, vLLM alone needs no reset.
            self._now.ask(self._users.chats[:BATCH])
            self.end()
        self.begin()
        for _ in range(2):
            chats = self._users.chats
            self._now.ask([*chats[:BATCH], *self._chance.sample(chats, min(len(chats), 20))])
            self._replace(self._adapters.values())

    # Prompts

    def roll_out(self) -> None:
        requests = self._roll_out(self._users.some_adapter())
        if self._chance.random() < 0.5:
            others = self._users.rollouts(self._users.some_adapter())
            turns = [self._users.next_turn(one) for one in requests]
            self._users.converse(self._now, [*turns, *others])

    def reset_plainly(self) -> None:
        """Without a change, umbp keeps its KV, also if the trainer has written the same values."""
        if self._chance.random() < 0.5 and self._setup.ranks * self._setup.stages == 1:
            self._write_weights(self._now.weights)  # Any call would count as a change.
        elif self._chance.random() < 0.5:
            self._each(Trained.look)
        self._now.settle()
        self._reset("a plain reset")
        self._recall()

    def sleep(self) -> None:
        """Without a reset of the connector, even the stores that umbp has deferred stay."""
        now, resets = self._now, self._chance.random() < 0.4
        requests = self._roll_out(self._users.some_adapter(), old=())
        self._sleep(connector=resets)
        if resets:
            self._users.converse(now, requests[:1])
        elif self._setup.pool != "small":
            now.recall([Prompt(one.prompt, now.variants(one.adapter)[0]) for one in requests])

    # Weights

    def write_weights(self) -> None:
        name, chance = self._users.some_adapter(), self._chance
        old = self._roll_out(name)
        if chance.random() < 0.7:
            self._now.settle()
        if self._setup.allows("sleep") and chance.random() < 0.25:
            self._sleep(connector=chance.random() < 0.5, meanwhile=self._train)
        else:
            self._train()
            self._reset(chance.choice((*["a plain reset"] * 4, "a reset of the connector")))
        self._roll_out(name, chance.sample(old, 2))
        if chance.random() < 0.5:
            self._recall()

    def steer(self) -> None:
        """A hook or a replaced ``forward`` negates a norm. A variable elsewhere says which."""
        name, chance, now = self._users.some_adapter(), self._chance, self._now
        old = self._roll_out(name)
        now.settle()
        self._write_weights(0, "collective_rpc")
        kind = chance.choice(("a hook", "another forward"))
        self._tally.note(f"with {kind}")
        self._each(Trained.steer, self._way("apply_model", "collective_rpc"), kind)
        for weights in (*chance.sample(list(NORMS), 2), 0):
            self._each(Trained.aim, weights)
            if not weights:
                self._each(Trained.steer, self._way("apply_model", "collective_rpc"), None)
            self._expect_weights(weights)
            self._reset("a plain reset")
            self._roll_out(name, old[:2])
        self._recall()

    def write_while_generating(self) -> None:
        """vLLM computes the running requests again after the reset."""

        def change() -> None:
            self._train()
            if not all(self._each(Trained.reset_running)):
                raise Finding(REFUSED_RESET, "a reset with reset_running_requests has failed")

        self._disturb(self._users.some_adapter(), change)

    # Adapters

    def replace_adapter(self) -> None:
        adapter, chance = self._some_adapter(), self._chance
        name = adapter.handle.name
        old = self._roll_out(name)
        if chance.random() < 0.5:
            self._now.settle()
        self._replace([adapter])
        self._reset(chance.choice(("a plain reset", "a reset of the connector", None, None)))
        requests = self._roll_out(name, chance.choice(((), chance.sample(old, 2))))
        if chance.random() < 0.3:
            self._users.converse(self._now, [self._users.next_turn(one) for one in requests])
        if chance.random() < 0.3:
            self._recall()

    def replace_while_generating(self) -> None:
        adapter = self._some_adapter(with_files=True)

        def change() -> None:
            self._write(adapter, (adapter.loaded + 1) % VERSIONS)
            self._each(Trained.add_adapter, attrs.evolve(adapter.handle, is_inplace=True))
            self._expect(adapter, adapter.written)

        self._disturb(adapter.handle.name, change)

    def write_files(self) -> None:
        """A checkpoint overwrites the files of a loaded adapter, perhaps with the same bytes."""
        adapter = self._some_adapter(with_files=True)
        name = adapter.handle.name
        old = self._roll_out(name)
        self._write(adapter, self._chance.randrange(VERSIONS))
        if adapter.handle.is_inplace:
            self._expect(adapter, adapter.written)
        self._roll_out(name, self._chance.choice(((), old[:1])))
        if self._evicts:
            self._each(Trained.remove_adapter, adapter.handle)
            self._expect(adapter, adapter.written)

    def write_files_in_queue(self) -> None:
        """Other adapters have all slots. Files change while requests for them wait."""
        adapter, chance, now = self._some_adapter(with_files=True), self._chance, self._now
        name, version = adapter.handle.name, (adapter.loaded + 1) % VERSIONS
        old = self._roll_out(name)
        now.settle()
        self._reset(chance.choice((*["a plain reset"] * 3, None)))
        others = [one for one in self._adapters if one != name][: self._setup.slots[0]]
        running = [Request(text(chance, 20), one, _LONG, abort_after=0) for one in others]
        now.ask([attrs.evolve(one, length=1, abort_after=None) for one in running])
        waiting = self._users.rollouts(name, chance.choice(((), old[:1], old[:1], old[:1])))
        token_count, adapter.written = chance.choice((1, 3, 10)), version
        if self._evicts or adapter.handle.is_inplace:
            self._expect(adapter, version)

        def script(engine: Trained) -> list[ModelAnswer | None]:
            engine.begin(running)
            engine.send(waiting, token_count)
            engine.write_files(adapter.handle, self._shelf.adapter(name, version))
            answers = engine.finish()
            if any(answers[: len(running)]):
                raise Finding(SOAK_ERROR, "a slot was free before the files changed")
            return answers[len(running) :]

        self._users.converse(now, waiting, script)
        if chance.random() < 0.5:
            self._recall()

    def _roll_out(self, name: str | None, old: Sequence[Request] | None = None) -> list[Request]:
        """Sends prompts with common prefixes. Unless ``old`` decides, their tasks may be old."""
        if old is None:
            old = self._users.chats[-1:] * (self._chance.random() < 0.3)
        requests = self._users.rollouts(name, old)
        self._users.converse(self._now, requests)
        return requests

    def _recall(self) -> None:
        self._now.settle()
        prompts = [one for one in self._now.promises.in_memory() if self._now.can_ask(one)]
        self._now.recall([*prompts[-2:], *self._chance.sample(prompts, min(2, len(prompts)))])

    def _disturb(self, name: str | None, change: Callable[[], None]) -> None:
        """Answers that span a change have no right value. But later prompts must not inherit it."""
        now, users = self._now, self._users
        requests = [attrs.evolve(one, length=48) for one in users.rollouts(name)[:BATCH]]
        now.announce(requests)
        self._each(Trained.begin, requests)
        change()
        now.announce(requests)
        users.note(requests, self._each(Trained.finish)[0])
        assert now.twin is not None
        now.twin.exclude(requests)
        if self._chance.random() < 0.7:
            now.settle()
            self._reset("a plain reset")
        users.converse(now, [users.next_turn(one) for one in requests])

    def _train(self) -> None:
        weights = self._chance.choice([one for one in _WEIGHTS if one != self._now.weights])
        ways = ["apply_model", "collective_rpc"]
        if self._setup.allows("reload_weights") and self._chance.random() < 0.25:
            self._tally.note("through reload_weights")
            self._each(Trained.reload_weights, self._weights(weights))
            if SETTINGS.keys().isdisjoint((weights, self._now.weights)):
                ways = []  # Only ``SETTINGS`` are in no checkpoint.
        if ways:
            self._write_weights(weights, *ways)
        self._expect_weights(weights)

    def _expect_weights(self, weights: int) -> None:
        now = self._now
        now.weights = weights
        now.promises.change_weights()
        assert now.twin is not None
        now.twin.outdate_all()

    def _write_weights(self, weights: int, *calls: str) -> None:
        self._each(Trained.write_weights, self._way(*calls), self._weights(weights))

    def _way(self, *calls: str) -> str:
        is_here = self._setup.ranks * self._setup.stages == 1
        way = self._chance.choice((*calls, *["no call"] * is_here))
        self._tally.note(f"through {way}")
        return way

    def _reset(self, kind: str | None) -> None:
        """Trainers do not try again, because vLLM resets an idle engine at once."""
        if kind is None:
            return
        self._tally.note(f"then {kind}")
        now = self._now
        if kind != "a plain reset":
            now.reset(connector=True)
            now.note_reset()
            return
        assert now.twin is not None
        if not now.engine.reset(connector=False) and now.twin.engine.reset(connector=False):
            raise Finding(REFUSED_RESET, "only the engine without umbp has reset its cache")
        now.reset(connector=False)

    def _sleep(self, *, connector: bool, meanwhile: Callable[[], None] = lambda: None) -> None:
        self._tally.note(f"in a sleep with reset_connector={connector}")
        self._each(lambda engine: engine.sleep(connector=connector))
        if connector:
            self._now.note_reset()
        self._each(Trained.wake_up)
        meanwhile()
        assert self._now.twin is not None
        self._now.twin.note_empty()

    def _replace(self, adapters: Sequence[_Adapter]) -> None:
        for adapter in adapters:
            ways = list(_WITH_FILES)
            if not self._evicts:
                ways += ["its own loader", *["tensors"] * 2 * (not vllm_is_before(0, 36))]
            self._replace_by(adapter, self._chance.choice(ways))

    def _replace_by(self, adapter: _Adapter, way: str) -> None:
        old, chance, name = adapter.handle, self._chance, adapter.handle.name
        folder = chance.choice((old.folder or name, f"{name}-{next(self._numbers)}"))
        folder = folder if way in _WITH_FILES else None
        if self._evicts and "unload" in way and not all(self._each(Trained.has_adapter, old)):
            folder = old.folder  # Even after an unload, vLLM refuses an evicted id a new path.
        number = next(self._numbers) if way == "a new id" else old.number
        new = adapter.handle = Handle(name, number, folder, way == "load_inplace in generate")
        # At times, a step of training has changed nothing. Only files can show that.
        steps = (1, 1, 2, 2, 0) if folder and folder == old.folder else (1, 2)
        version = (adapter.loaded + chance.choice(steps)) % VERSIONS
        self._tally.note(f"by {way}, from {old.folder} to {folder} with version {version}")
        if folder:
            self._write(adapter, version)
        if not way.startswith("load_inplace"):
            self._each(Trained.remove_adapter, old)
        if way == "tensors":
            self._each(Trained.add_tensors, new, self._shelf.adapter(name, version))
        elif way == "its own loader":
            self._note_own_loader()
            self._each(Trained.add_by_own_loader, new, self._shelf.adapter(name, version))
        elif way in ("unload and add", "load_inplace in add_lora"):
            inplace = attrs.evolve(new, is_inplace=way.startswith("load_inplace"))
            self._each(Trained.add_adapter, inplace)
        self._each(Trained.use_adapter, new)
        self._expect(adapter, version)

    def _note_own_loader(self) -> None:
        """umbp knows its adapters by their tensors, so they miss the KV of their files."""
        if self._has_own_loader:
            return
        self._has_own_loader = True
        for adapter in self._adapters.values():
            handle = adapter.handle
            adapter.changes_loader = handle.folder is not None
            if handle.is_inplace or not all(self._each(Trained.has_adapter, handle)):
                self._expect(adapter, adapter.loaded)

    def _some_adapter(self, *, with_files: bool = False) -> _Adapter:
        adapter = self._chance.choice(list(self._adapters.values()))
        if with_files and adapter.handle.folder is None:
            self._replace_by(adapter, "unload")
        return adapter

    def _write(self, adapter: _Adapter, version: int) -> None:
        adapter.written, handle = version, adapter.handle
        self._each(Trained.write_files, handle, self._shelf.adapter(handle.name, version))

    def _expect(self, adapter: _Adapter, version: int) -> None:
        """Notes the version that answers from now on."""
        name = adapter.handle.name
        if name in self._now.files and (version != adapter.loaded or adapter.changes_loader):
            self._now.outdate(name)
        adapter.changes_loader = False
        adapter.loaded, self._now.files[name] = version, [self._shelf.adapter(name, version).name]

    def _weights(self, weights: int) -> Path:
        return self._shelf.weights(self._setup.model, weights)

    def _each(self, call: Callable[..., object], *arguments: object) -> list:
        return [call(engine, *arguments) for engine in self._now.engines]
