# SPDX-License-Identifier: Apache-2.0
"""Chooses the engine of each request. ``open_counts`` has each engine's unfinished requests."""

from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from benchmarks.hits.trace import Turn

Balancer: TypeAlias = Callable[[Turn, Sequence[int]], int]

BLIND: Final = "blind"
STICKY: Final = "sticky"


class Blind:
    """Ignores KV, as vLLM's own balancer does: the engine with the fewest requests gets the next.

    Engines with equally few take turns.
    """

    def __init__(self) -> None:
        self._turn = -1

    def __call__(self, turn: Turn, open_counts: Sequence[int]) -> int:
        self._turn += 1
        count = len(open_counts)
        return min(((self._turn + at) % count for at in range(count)), key=open_counts.__getitem__)


def sticky(turn: Turn, open_counts: Sequence[int]) -> int:
    """Keeps each conversation on one engine. The engines take new ones in turn."""
    return turn.conversation % len(open_counts)


BALANCERS: Final[dict[str, Callable[[], Balancer]]] = {BLIND: Blind, STICKY: lambda: sticky}
