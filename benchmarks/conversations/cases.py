# SPDX-License-Identifier: Apache-2.0
"""The cases of the benchmark, and which of them one engine can run without a restart."""

from collections.abc import Mapping, Sequence
from typing import Final

import attrs

from benchmarks.common.engines import FLOOR
from benchmarks.conversations.load import Load
from benchmarks.gpu_restore.engine import LEFT_TOKENS

RESTORE: Final = "restore"


def _prompts(count: int, tokens: int, answer_tokens: int) -> Load:
    """Returns a load of unrelated prompts, two a second."""
    return Load(
        conversations=count,
        turns=1,
        system_tokens=0,
        first_tokens=(tokens, tokens),
        answer_tokens=(answer_tokens, answer_tokens),
        interval_s=0.5,
    )


LOADS: Final = {
    RESTORE: _prompts(1, 8192 + LEFT_TOKENS, 1),
    "chat": Load(conversations=40, pause_s=4.0),
    "agent": Load(
        conversations=8,
        turns=6,
        first_tokens=(14000, 22000),
        question_tokens=(200, 1200),
        pause_s=3.0,
    ),
    "small_pool": Load(),
    "no_hits": _prompts(12, 8192, 1024),
}
_SMALL_CHAT: Final = Load(
    conversations=12, turns=3, system_tokens=256, first_tokens=(500, 1500), answer_tokens=(10, 30)
)
SMALL_LOADS: Final = {
    RESTORE: _prompts(1, 1024 + LEFT_TOKENS, 1),
    "chat": _SMALL_CHAT,
    "agent": attrs.evolve(_SMALL_CHAT, conversations=6, first_tokens=(2000, 2500)),
    "small_pool": _SMALL_CHAT,
    "no_hits": _prompts(4, 1024, 32),
}
"""The same cases for a tiny model on a CPU."""

SUMMARY: Final = {
    "umbp memory": (RESTORE, "chat", "agent", "no_hits"),
    FLOOR: ("no_hits", "chat", "agent"),
    "SimpleCPUOffload": (RESTORE, "chat", "agent"),
    "umbp embedded": (RESTORE,),
    "Offloading": (RESTORE, "chat", "agent"),
    "none": (RESTORE, "chat"),
    "umbp standalone": (RESTORE,),
}
"""The cases of each engine for the figures in the README."""

KV_SHARE: Final = 1 / 3
"""How much of all conversations fits into the KV memory of an engine."""
POOL_SHARE: Final = 1.2
"""How much of all conversations fits into host memory. KV of earlier rounds fills the rest, and is
evicted. KV memory holds at most half as much as host memory, even if the user lowers this share."""
AMPLE_SHARE: Final = 1.25
"""Room for all of a load, even if its random lengths are above their mean."""


@attrs.frozen
class Memory:
    """How many tokens fit into an engine's KV memory, and into its connector's host memory."""

    kv_tokens: int
    pool_tokens: int


def memory_of(case: str, loads: Mapping[str, Load], pool_share: float) -> Memory:
    """Returns the memory of the engines that run a case. ``loads`` has all cases of this run."""
    tokens = loads[case].tokens
    if case == RESTORE:
        return Memory(2 * tokens, 8 * tokens)
    if case == "small_pool":
        return Memory(tokens // 2, tokens // 2)
    if case == "no_hits":
        return Memory(int(AMPLE_SHARE * tokens), int(2 * AMPLE_SHARE * tokens))
    # These two loads have nearly the same size, so that one engine can run both.
    tokens = max(loads[name].tokens for name in ("chat", "agent") if name in loads)
    return Memory(int(min(KV_SHARE, pool_share / 2) * tokens), int(pool_share * tokens))


def plan(
    engine: str, cases: Sequence[str], loads: Mapping[str, Load], pool_share: float
) -> dict[Memory, list[str]]:
    """Returns the cases to run after each start of an engine.

    Raises:
        ValueError: KV memory cannot hold one conversation.
    """
    starts: dict[Memory, list[str]] = {}
    for case in cases:
        if engine == FLOOR:
            memory = Memory(int(AMPLE_SHARE * max(loads[one].tokens for one in cases)), 0)
        else:
            # One restore takes equally long with any size of memory.
            sized_by = "chat" if case == RESTORE and "chat" in cases else case
            memory = memory_of(sized_by, loads, pool_share)
        if memory.kv_tokens < loads[case].max_tokens:
            raise ValueError(
                f"KV memory has room for {memory.kv_tokens} tokens, and a conversation may have "
                f"{loads[case].max_tokens}: use more --conversations or a larger --pool-share"
            )
        starts.setdefault(memory, []).append(case)
    return starts
