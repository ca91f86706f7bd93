# SPDX-License-Identifier: Apache-2.0
"""Draws from a seed how engines are set up, and what their operator or trainer does."""

import random
from collections.abc import Collection, Iterator
from itertools import chain
from typing import Final

import attrs

from lab.releases import vllm_is_before
from soak.engines.models import MODELS

_MODELS: Final = ("plain", "adapters", "windows", "plain", "adapters", "mamba", "delta nets")
_POOLS: Final = (*["large"] * 5, "small", *["large"] * 4, "lazy")
"""Seeds take models and pools in turn, so that a short soak misses none by chance."""
_ACTIONS: Final = {
    "chat": 8,
    "abort": 3,
    "recall": 3,
    "empty_gpu": 2,
    "reset": 1,
    "reload_weights": 0.4,
    "update_adapter": 4,
    "stall_disk": 1.5,
}
_ENDINGS: Final = {
    "restart": 2,
    "kill": 1.5,
    "interrupt": 3,
    "change_weights": 1,
    "start_second": 2,
    "fail_disk": 0.7,
    "damage_disk": 0.7,
}
"""The actions after which another engine serves."""
_TRAINING: Final = {
    "roll_out": 3,
    "reset_plainly": 1.5,
    "write_weights": 3,
    "steer": 1,
    "write_while_generating": 0.7,
    "sleep": 1.5,
    "replace_adapter": 6,
    "replace_while_generating": 1,
    "write_files": 1.5,
    "write_files_in_queue": 3,
}
_IN_A_FLEET: Final = {
    "chat": 4,
    "chat_at_once": 2,
    "abort": 1,
    "reset": 1.5,
    "reload_weights": 1,
    "update_adapter": 2,
}
_FAULTS: Final = (
    *("kill_server", "kill_server", "stop_server", "restart_server"),
    *("kill_engine", "stop_engine", "restart_engines", "stall_disk"),
)
"""A fleet meets all that it can have, in any order."""
_MAINTENANCE: Final = (("clean_folder", "restart_host"), ("change_disk", "delete_disk"))
"""A fleet ends with one of each pair, because each restarts an engine."""
OPERATING: Final = (*_ACTIONS, *_ENDINGS, "pause_gpu")
TRAINING: Final = (*_TRAINING, "resume")
SHARING: Final = tuple(
    dict.fromkeys((*_IN_A_FLEET, *_FAULTS, *chain(*_MAINTENANCE), "recall", "pause_gpu"))
)
_STORE_EVENTS: Final = (
    *("kill_writer", "damage_packs", "damage_epochs", "stall_store", "fail_store", "fill_store"),
    *("freeze_listing", "skew_clock", "reset", "reset_store"),
)
"""Hosts with a store meet all of them, in any order."""
STORING: Final = (*_STORE_EVENTS, "chat", "recall")
ACTIONS: Final = tuple(dict.fromkeys((*OPERATING, *TRAINING, *SHARING, *STORING)))
_SERIES: Final = 13
_SERIES_EVERY: Final = 8
"""Few lines lead to a fault, so every fourth operator only interrupts."""
_FLEET_EVERY: Final = 8
_STORE_EVERY: Final = 28
_SHARED_TRAINER_EVERY: Final = 14
"""With these steps, such seeds still take every model, pool and number of slots in turn."""

_TRAINED: Final = ("adapters", "adapters", "adapters", "adapters", "plain")
_SLOTS: Final = ((1, 1), (2, 3), (2, 2), (1, 3))
_TRAINING_ACTIONS: Final = 30
_TRAINING_BLOCKS: Final = 1024


@attrs.frozen(kw_only=True)
class Setup:
    """What all engines of a scenario have in common.

    Attributes:
        engines: How many use one pool at the same time.
        starts_server: Whether engines start the server of ``shared``, and not a command.
        has_store: Whether two hosts share a store. Each has one engine.
        forces_overlap: Whether loads overlap with computing even on a CPU.
        pool: ``"large"``, ``"small"``, or ``"lazy"`` for a large one with ``lazy_offload``.
        slots: How many adapters fit into a step, and into a worker.
        has_twin: Whether an engine without umbp runs the same program.
    """

    model: str = "plain"
    backend: str = "memory"
    engines: int = 1
    starts_server: bool = False
    forces_overlap: bool = False
    is_served: bool = False
    is_trained: bool = False
    ranks: int = 1
    stages: int = 1
    has_disk: bool = True
    has_store: bool = False
    pool: str = "large"
    blocks: int = 256
    step_tokens: int = 1024
    lookup_async: bool = False
    slots: tuple[int, int] = (2, 2)
    has_twin: bool = False

    @property
    def keeps_all(self) -> bool:
        """Whether the manual promises that nothing is lost."""
        return self.pool == "large"

    def allows(self, action: str) -> bool:
        model = MODELS[self.model]
        if action == "sleep":
            return not (self.has_disk or self.backend == "shared" or vllm_is_before(0, 34))
        if action in ("restart_server", "change_disk"):
            return not self.starts_server
        if action == "update_adapter" or action.startswith(("replace_", "write_files")):
            return model.has_adapters
        if action == "reload_weights":
            return self.model == "plain"
        if action == "interrupt":  # A server takes signals between its steps.
            return self.has_disk and not self.is_served
        return self.has_disk or not (action.endswith("_disk") or action == "start_second")

    def sorts(self) -> list[str]:
        server = "the engines' own server" if self.starts_server else "umbp serve shared"
        user = "a trainer" if self.is_trained else "a fleet" if self.engines > 1 else "an operator"
        return [
            self.model,
            *([f"{self.model} with shared", server] if self.backend == "shared" else []),
            "two hosts with a store" if self.has_store else user,
            "served" if self.is_served else "in the caller's process",
            "two stages" if self.stages > 1 else "two ranks" if self.ranks > 1 else "one rank",
            "a disk" if self.has_disk else "no disk",
            f"a {self.pool} pool",
        ]


@attrs.frozen
class Scenario:
    """Each action is a method of its user, such as ``Operator``, and draws its details."""

    seed: int
    setup: Setup
    actions: tuple[str, ...]


def has_store(seed: int) -> bool:
    return seed % _STORE_EVERY == 6


def backend_of(seed: int) -> str:
    if has_store(seed):
        return ("memory", "shared")[seed // _STORE_EVERY % 2]
    is_shared = seed % _FLEET_EVERY == 3 or seed % _SHARED_TRAINER_EVERY == 8
    return "shared" if is_shared else "memory"


def draw(seed: int, models: Collection[str] = MODELS, most_ranks: int = 2) -> Scenario:
    """Returns a seed's scenario for a machine that runs these models, on so many ranks."""
    chance = random.Random(seed)
    if has_store(seed):
        return _draw_hosts(seed, chance, models, most_ranks)
    if not seed % 2:
        return _draw_trainer(seed, chance, models, most_ranks)
    turns = [name for name in _MODELS if name in models]
    model = turns[seed % len(turns)]
    # The state of the tiny delta net has one head, which two ranks cannot share.
    has_two = chance.random() < 0.15 and most_ranks > 1 and model != "delta nets"
    setup = Setup(
        model=model,
        is_served=chance.random() < 0.25,
        ranks=1 + has_two,
        has_disk=chance.random() < 0.85,
        pool=_POOLS[seed % len(_POOLS)],
        blocks=chance.choice(MODELS[model].blocks),
        step_tokens=chance.choice((512, 1024) if MODELS[model].has_state else (96, 256, 1024)),
        lookup_async=chance.random() < 0.3,
    )
    if backend_of(seed) == "shared":
        return _draw_fleet(seed, chance, _with_server(seed, setup))
    if seed % _SERIES_EVERY == _SERIES_EVERY - 1:
        setup = attrs.evolve(setup, is_served=False, ranks=1, has_disk=True)
        return Scenario(seed, setup, ("chat", *["interrupt"] * _SERIES))
    # With recurrent state, timing decides what vLLM keeps, and each stage needs a layer with state.
    if not (setup.is_served or has_two or MODELS[model].has_state):
        has_stages = random.Random(f"{seed} in process").random() < 0.3 and most_ranks > 1
        has_room = setup.blocks == max(MODELS[model].blocks)
        setup = attrs.evolve(setup, stages=1 + has_stages, has_twin=has_room)
    return _with_pause(Scenario(seed, setup, tuple(_actions(chance, setup))))


def _with_pause(scenario: Scenario) -> Scenario:
    """A pause of the GPU takes up to a minute, so a scenario has at most one, near its start."""
    chance, actions = random.Random(f"{scenario.seed} pause"), list(scenario.actions)
    if chance.random() < 0.5:
        actions.insert(chance.randint(1, 2), "pause_gpu")
    return attrs.evolve(scenario, actions=tuple(actions))


def _with_server(seed: int, setup: Setup) -> Setup:
    chance = random.Random(f"{seed} shared")
    starts_server, forces_overlap = (chance.random() < 0.5 for _ in range(2))
    return attrs.evolve(
        setup, backend="shared", starts_server=starts_server, forces_overlap=forces_overlap
    )


def _draw_fleet(seed: int, chance: random.Random, setup: Setup) -> Scenario:
    is_slow = setup.is_served or setup.ranks > 1
    engines = 2 if is_slow else chance.choice((2, 2, 3))
    setup = attrs.evolve(setup, engines=engines, has_disk=chance.random() < 0.5)
    weights = {name: one for name, one in _IN_A_FLEET.items() if setup.allows(name)}
    faults, actions = [one for one in _FAULTS if setup.allows(one)], ["chat"]
    chance.shuffle(faults)
    for fault in faults:
        actions += [_pick(chance, weights), fault]
    kinds = [[one for one in kind if setup.allows(one)] for kind in _MAINTENANCE]
    for work in chance.sample([chance.choice(one) for one in kinds if one], sum(map(bool, kinds))):
        actions += ["chat", work]
    return _with_pause(Scenario(seed, setup, (*actions, "chat", "recall")))


def _draw_hosts(
    seed: int, chance: random.Random, models: Collection[str], most_ranks: int
) -> Scenario:
    turns, turn = [name for name in _MODELS if name in models], seed // _STORE_EVERY
    model = turns[turn // 2 % len(turns)]
    setup = Setup(
        model=model,
        backend=backend_of(seed),
        has_disk=False,
        has_store=True,
        ranks=1 + (chance.random() < 0.15 and most_ranks > 1 and model != "delta nets"),
        pool=_POOLS[turn % len(_POOLS)],
        blocks=max(MODELS[model].blocks),
        lookup_async=chance.random() < 0.3,
    )
    events = chance.sample(_STORE_EVENTS, len(_STORE_EVENTS))
    return Scenario(seed, setup, (*chain(*(("chat", one) for one in events)), "recall"))


def _draw_trainer(
    seed: int, chance: random.Random, models: Collection[str], most_ranks: int
) -> Scenario:
    turns, turn = [name for name in _TRAINED if name in models], seed // 2
    shapes = [(1, 1)] * 6 + [(1, 2), (1, 2), (1, 2), (2, 1)] * (most_ranks > 1)
    ranks, stages = chance.choice(shapes)
    setup = Setup(
        model=turns[turn % len(turns)],
        is_trained=True,
        ranks=ranks,
        stages=stages,
        has_disk=chance.random() < 0.3,
        pool=chance.choice((*["large"] * 7, "lazy", "lazy", "small")),
        blocks=_TRAINING_BLOCKS,
        step_tokens=chance.choice((96, 256, 1024)),
        lookup_async=chance.random() < 0.3,
        slots=_SLOTS[turn % len(_SLOTS)],
        has_twin=True,
    )
    if backend_of(seed) == "shared":
        setup = _with_server(seed, setup)
    weights = {name: one for name, one in _TRAINING.items() if setup.allows(name)}
    # With two workers, a step takes several times as long.
    actions = [_pick(chance, weights) for _ in range(_TRAINING_ACTIONS // (ranks * stages))]
    return Scenario(seed, setup, ("roll_out", *actions, *["resume"] * setup.has_disk))


def _actions(chance: random.Random, setup: Setup) -> Iterator[str]:
    actions, endings = (
        {name: one for name, one in weights.items() if setup.allows(name)}
        for weights in (_ACTIONS, _ENDINGS)
    )
    # Starts take most of the time, so an engine whose start is slow does more.
    is_slow = setup.is_served or setup.ranks * setup.stages > 1
    restarts = 1 if not setup.has_disk else 2 if is_slow else 4
    for life in range(restarts + 1):
        most = 20 if is_slow or not setup.has_disk else 10
        yield "chat"
        yield from (_pick(chance, actions) for _ in range(chance.randint(most // 2, most)))
        yield _pick(chance, endings) if life < restarts else "recall"


def _pick(chance: random.Random, weights: dict[str, float]) -> str:
    return chance.choices(list(weights), list(weights.values()))[0]
