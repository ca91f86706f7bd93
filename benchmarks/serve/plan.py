# SPDX-License-Identifier: Apache-2.0
"""Turns a command line into as few starts of servers as possible."""

import argparse
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import attrs

from benchmarks.serve import cases
from benchmarks.serve.agents import AgentLoad
from benchmarks.serve.cases import (
    CROWDED,
    GAPS,
    NO_HITS,
    RESTORE,
    SMALL_POOL,
    UNDER_LOAD,
    Case,
    Memory,
)
from benchmarks.serve.engines import (
    EMBEDDED,
    FLOOR,
    KINDS,
    LMCACHE,
    OURS,
    SHARED,
    STANDALONE,
    TRACED,
    WINDOWED,
    Engine,
    is_installed,
)
from benchmarks.serve.load import Load
from benchmarks.serve.models import PLAIN, Model, models
from benchmarks.serve.targets import MIN_ROUNDS

_SMALL_POOLS: Final = ("full_small_pool", "hybrid full_small_pool")
_SHARED: Final = ("agent_shared", "hybrid agent_shared")
_AHEAD: Final = ("agent_ahead", "hybrid agent_ahead")
_PAUSING: Final = (RESTORE, "chat", "agent", *_SHARED, "hybrid chat")
_COMPARED: Final = (
    *_PAUSING,
    *cases.DOCUMENT_LABELS,
    "full",
    "hybrid full",
    *_SMALL_POOLS,
    NO_HITS,
)
# The cases that each engine runs with ``--summary``.
SUMMARY: Final[Mapping[str, Sequence[str]]] = {
    OURS: (*_COMPARED, *_AHEAD, *UNDER_LOAD),
    "SimpleCPUOffload": (*_COMPARED, *UNDER_LOAD),
    "Offloading": _COMPARED,
    # Its pool then has no copies of blocks on the GPU, which matters if memory is scarce.
    "SimpleCPUOffload:lazy_offload=true": _SMALL_POOLS,
    WINDOWED: tuple(UNDER_LOAD),
    FLOOR: (*_PAUSING, NO_HITS),
    TRACED: (*_PAUSING, *_AHEAD),
    SHARED: (RESTORE, "chat", *UNDER_LOAD),
    EMBEDDED: (RESTORE, "chat"),
    STANDALONE: (RESTORE, "chat"),
    LMCACHE: _COMPARED,
    "none": (*_PAUSING, "full", "hybrid full"),
}

_GPU_EXTRA_BYTES: Final = 5 << 30
"""What a server may need beside weights and KV memory: activations, graphs and libraries."""
_HOST_EXTRA_BYTES: Final = 7 << 30
"""What its processes may need beside the pool."""


@attrs.frozen
class Start:
    """One server, and the cases that it runs."""

    engine: Engine
    model: Model
    memory: Memory
    max_tokens: int
    cases: tuple[Case, ...]
    has_timeline: bool = False

    def rounds_of(self, case: Case) -> int:
        """Returns how many rounds it plays. One with a timeline may follow the timed ones."""
        return case.rounds + (self.has_timeline and case.has_timeline)

    @property
    def pool_bytes(self) -> int:
        """The size of its connector's pool."""
        return self.memory.pool_tokens * self.model.token_bytes

    @property
    def gpu_bytes(self) -> int:
        """An estimate of the GPU memory that it takes, on all ranks together."""
        kv_bytes = self.memory.kv_tokens * self.model.token_bytes
        return self.model.weight_bytes + kv_bytes + _GPU_EXTRA_BYTES

    @property
    def host_bytes(self) -> int:
        """An estimate of the host memory that it takes."""
        return self.engine.host_bytes(self.pool_bytes) + _HOST_EXTRA_BYTES


def batches(
    starts: Sequence[Start], at_once: int, gpu_bytes: float, host_bytes: float
) -> list[list[Start]]:
    """Splits starts into those that run side by side: at most ``at_once``, and as many as fit."""
    found: list[list[Start]] = []
    for start in starts:
        together = [*found[-1], start] if found else []
        if (
            0 < len(together) <= at_once
            and sum(one.gpu_bytes for one in together) <= gpu_bytes
            and sum(one.host_bytes for one in together) <= host_bytes
        ):
            found[-1] = together
        else:
            found.append([start])
    return found


def plan(arguments: argparse.Namespace) -> list[list[Start]]:
    """Returns groups of starts. The servers of a group have one model and one size of pool.

    Raises:
        ValueError: An argument is wrong.
    """
    known = models(arguments.device, small=arguments.small)
    usual = (known, cases.KINDS_OF_CASES) if arguments.summary else ([PLAIN], ["chat"])
    names = _chosen("--models", arguments.models, known) or usual[0]
    kinds = _chosen("--cases", arguments.cases, cases.KINDS_OF_CASES) or usual[1]
    engines = _engines(arguments)

    def runs(engine: Engine, case: Case) -> bool:
        own = SUMMARY.get(engine.name) or SUMMARY.get(engine.kind) or SUMMARY[OURS]
        return case.rounds > 0 and (not arguments.summary or case.label in own)

    groups = []
    for name in names:
        model = known[name]
        chosen = [_case(arguments, name, kind) for kind in kinds]
        chosen = [case for case in chosen if any(runs(engine, case) for engine in engines)]
        for memory, alike in _by_memory(arguments, model, chosen).items():
            together = [_aging(arguments, model, memory, case) for case in alike]
            max_tokens = _max_tokens(arguments, model, memory, together)
            group = []
            for engine in engines:
                if own := tuple(_for(engine, case) for case in together if runs(engine, case)):
                    ample = max(memory, *(cases.ample_memory(model, case) for case in own))
                    size = Memory(ample.kv_tokens, 0) if engine.kind == FLOOR else memory
                    has_timeline = arguments.timeline and engine.kind not in (FLOOR, TRACED)
                    group.append(Start(engine, model, size, max_tokens, own, has_timeline))
            groups.append(group)
    return groups


def _chosen(flag: str, text: str | None, known: Collection[str]) -> list[str]:
    names = list(dict.fromkeys(text.split(","))) if text else []
    if unknown := sorted(set(names) - set(known)):
        raise ValueError(f"{flag} has {unknown}, expected some of {list(known)}")
    return names


def _engines(arguments: argparse.Namespace) -> list[Engine]:
    usual = filter(is_installed, SUMMARY if arguments.summary else KINDS)
    names = dict.fromkeys(arguments.connectors.split(",") if arguments.connectors else usual)
    engines = [Engine.named(name, arguments.option) for name in names]
    for engine in map(Engine.of_checkout, arguments.also):
        if engine.name in (*KINDS, *(other.name for other in engines)):
            raise ValueError(f"--also {engine.checkout} has another engine's name; rename it")
        engines.append(engine)
    return engines


def _load(arguments: argparse.Namespace, kind: str) -> Load:
    """Returns the load of a case, with the user's changes."""
    usual = cases.SHORT_LOADS if arguments.short else cases.LOADS
    load = (cases.SMALL_LOADS if arguments.small else usual)[kind]
    if kind not in (RESTORE, GAPS):
        if arguments.pause is not None and load.pause_s:
            load = attrs.evolve(load, pause_s=arguments.pause)
        return attrs.evolve(load, conversations=arguments.conversations or load.conversations)
    if arguments.tokens:
        load = attrs.evolve(load, first_tokens=(arguments.tokens + cases.LEFT_TOKENS,) * 2)
    if arguments.output_tokens and kind == GAPS:
        load = attrs.evolve(load, answer_tokens=(arguments.output_tokens,) * 2)
    return load


def _case(arguments: argparse.Namespace, model: str, kind: str) -> Case:
    usual = MIN_ROUNDS if arguments.rounds is None else arguments.rounds
    rounds = {RESTORE: arguments.restores, GAPS: arguments.gap_rounds}.get(kind, usual)
    label = cases.label_of(model, kind)
    if kind not in UNDER_LOAD:
        return Case(label, _load(arguments, kind), rounds)
    agents = arguments.conversations or UNDER_LOAD[kind]
    return Case(
        label, cases.agent_load(agents, short=arguments.short, small=arguments.small), rounds
    )


def _aging(arguments: argparse.Namespace, model: Model, memory: Memory, case: Case) -> Case:
    """A connector may lose hits only when ended conversations have filled its pool."""
    if arguments.rounds is not None or not any(case.kind in kinds for kinds in CROWDED):
        return case
    rounds = cases.rounds_to_age(model, _load(arguments, case.kind), memory)
    return attrs.evolve(case, rounds=max(case.rounds, rounds))


def _for(engine: Engine, case: Case) -> Case:
    """One round of conversations has enough restores to show where their time goes."""
    is_once = engine.kind == TRACED and case.kind != RESTORE
    return attrs.evolve(case, rounds=1) if is_once else case


def _by_memory(
    arguments: argparse.Namespace, model: Model, chosen: Sequence[Case]
) -> dict[Memory, list[Case]]:
    """Sorts cases by the memory that they run with."""
    sizes = {}
    for case in chosen:
        if isinstance(case.load, AgentLoad):
            sizes[case] = cases.agents_memory(model, case.load)
        elif alike := next((kinds for kinds in CROWDED if case.kind in kinds), None):
            # These loads have nearly the same size, unless the user changes it.
            kinds = [case.kind] if arguments.conversations else alike
            loads = [_load(arguments, kind) for kind in kinds]
            sizes[case] = cases.crowded_memory(model, loads, CROWDED[alike], arguments.pool_share)
        elif case.kind in SMALL_POOL:
            sizes[case] = cases.small_memory(model, case.load)
    # The other cases take equally long with any memory that is large enough.
    needs = {case: cases.ample_memory(model, case) for case in chosen if case not in sizes}
    offers = [sizes[case] for case in sizes if case.kind not in UNDER_LOAD]
    offers += sorted(needs.values(), reverse=True)
    for case, need in needs.items():
        sizes[case] = next(
            one
            for one in offers
            if one.kv_tokens >= need.kv_tokens and one.pool_tokens >= need.pool_tokens
        )
    return {sizes[case]: [one for one in chosen if sizes[one] == sizes[case]] for case in chosen}


def _max_tokens(
    arguments: argparse.Namespace, model: Model, memory: Memory, together: Sequence[Case]
) -> int:
    """Returns ``--max-model-len``: one value for all cases if it fits, so vLLM compiles once."""
    needed = max(cases.request_tokens(model, case.load) for case in together)
    if memory.kv_tokens < needed:
        raise ValueError(
            f"KV memory has room for {memory.kv_tokens} tokens, and a conversation may need "
            f"{needed}: use more --conversations or a larger --pool-share"
        )
    loads = [_load(arguments, kind) for kind in cases.LOADS]
    fitting = [one for one in loads if 1.1 * cases.request_tokens(model, one) <= memory.kv_tokens]
    return max([one.max_tokens for one in fitting] + [case.load.max_tokens for case in together])
