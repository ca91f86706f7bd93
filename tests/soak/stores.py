# SPDX-License-Identifier: Apache-2.0
"""Real pools with a store in a folder: its faults, and the promise that it survives them."""

import contextlib
import random
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import attrs
from sick_store import Fault, Sickness
from store_files import StoreFiles

from lab.sim.engine import SimEngine
from lab.sim.memory import OracleError
from lab.sim.site import SimWorld
from soak.models import model_of
from soak.scenario import may_restore
from soak.watcher import Watcher
from umbp.backends.cache.store.epochs import ALL, LATE_S, POLL_S, Reset
from umbp.backends.cache.store.url import StoreUrl

if TYPE_CHECKING:
    from lab.sim.options import EngineOptions
    from soak.engine import ScenarioEngine

_LASTING: Final = tuple(one for one in Fault if one is not Fault.DIES)
"""``TEARS`` stands for a killed writer, because the engine runs in the soak's own process."""
_AT_ONCE: Final = ("damage", "damage small", "delete", "delete small", "umbp reset")
FAULTS: Final = (*_LASTING, *_AT_ONCE)
_RETURN_S: Final = 60.0
_TRIES: Final = 4


class Store:
    """The store of an engine with these options."""

    def __init__(self, options: "EngineOptions") -> None:
        self.url = str(dict(options.real_pool)["store_url"])
        self.sickness = Sickness(Path(f"{self.url}-fault"))
        self.files = StoreFiles(Path(self.url))

    @property
    def refuses_writes(self) -> bool:
        return self.sickness.fault in (Fault.HANGS, Fault.FAILS, Fault.FULL)

    def suffer(self, number: int) -> None:
        """Causes one of ``FAULTS``. One that lasts replaces the last such."""
        fault, chance = FAULTS[number % len(FAULTS)], random.Random(number)
        if isinstance(fault, Fault):
            self.sickness.fault = fault
        elif fault.startswith("damage"):
            self.files.damage(chance, small=fault.endswith("small"))
        elif fault.startswith("delete"):
            self.files.delete(small=fault.endswith("small"))
        else:
            Reset(_open_plainly(StoreUrl.parse(self.url)), ALL)
        # The engine's next requests come before it has noticed the fault, or after.
        time.sleep(chance.choice((0, 0, 2 * POLL_S, LATE_S + POLL_S)))


_open_plainly: Final = StoreUrl.open


def has_store(options: "EngineOptions") -> bool:
    return "store_capacity_bytes" in dict(options.real_pool)


@contextlib.contextmanager
def with_faults(options: "EngineOptions") -> Iterator[None]:
    """Lets the stores that open inside the ``with`` block suffer."""
    if not has_store(options):
        yield
        return
    sickness = Store(options).sickness
    with sickness.installed(), sickness.of(Fault.NONE):
        yield


class StoreSurvives(Watcher):
    """After the last fault, the engine shares KV with a new one, and a user's files are intact."""

    promise = "a store works again after its faults"

    def __init__(self, engine: "ScenarioEngine") -> None:
        super().__init__(engine)
        self.applies = has_store(engine.options)
        if self.applies:
            self.store = Store(engine.options)
            self.store.files.add_users_files()

    def before_close(self) -> None:
        if not self.applies:
            return
        engine, self.store.sickness.fault = self.engine, Fault.NONE
        if not engine.stopped and may_restore(engine.options) and not engine.options.sibling:
            self._require_sharing()
        if lost := self.store.files.lost_files():
            raise OracleError(f"the store has lost a user's files: {lost}")

    def _require_sharing(self) -> None:
        """Some engines restore only some prompts, even from their own memory. Only those count."""
        engine, chance = self.engine, random.Random(self.engine.scenario.seed)
        model, give_up_s = engine.world.model, time.monotonic() + _RETURN_S
        length = min(max(model.prompt_tokens, model.block_tokens), engine.options.max_tokens - 8)
        engine.clients.clear()
        engine.keeps_kv, other, own_hits = True, self._start_on_another_host(), []
        with contextlib.closing(other):
            while any(own_hits) or len(own_hits) < _TRIES:
                if any(own_hits) and time.monotonic() > give_up_s:
                    raise OracleError("a new engine restores nothing from the store")
                _restores(
                    engine, prompt := chance.choices(range(500), k=length + len(own_hits) % 4)
                )
                engine.connector.scheduler_side.store_deferred()
                engine.drain()
                time.sleep(3 * POLL_S)
                if _restores(other, longer := [*prompt, 1, 2, 3]):
                    self.judged.add(other)
                    return
                engine.forget()
                own_hits.append(_restores(engine, longer))

    def _start_on_another_host(self) -> SimEngine:
        first = self.engine
        pool = dict(first.options.real_pool)
        pool["socket_dir"] = tempfile.mkdtemp(dir=pool["socket_dir"])
        options = attrs.evolve(first.options, real_pool=tuple(pool.items()))
        if options.report_dir:
            options = attrs.evolve(options, report_dir=f"{pool['socket_dir']}/reports")
        world = SimWorld(model_of(attrs.evolve(first.scenario, options=options)))
        world.weights = first.world.weights
        world.oracle.learn_epoch(0, 0)  # Its first step may load, before workers know any epoch.
        return SimEngine(world)


def _restores(engine: SimEngine, prompt: list[int]) -> bool:
    before = engine.counters()["tokens_restored"]
    engine.add(prompt, 1)
    engine.drain()
    return engine.counters()["tokens_restored"] > before
