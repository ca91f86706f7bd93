# SPDX-License-Identifier: Apache-2.0
"""Plans of faults. The same plan with the same seed gives the same faults."""

import enum
import random
from collections.abc import Sequence

import attrs


class TransferFault(enum.Enum):
    """How a load or a store ends on one rank."""

    NONE = "none"
    """It succeeds soon."""
    LATE = "late"
    """It starts before its deadline and succeeds after it, because a native call is slow."""
    LOST = "lost"
    """It fails for all objects."""
    PARTIAL = "partial"
    """It fails for one object and succeeds for the others."""
    QUEUE_FULL = "queue_full"
    """It never starts, and the pool reports that at once."""
    SILENT = "silent"
    """It never starts. The pool reports that only after a cancellation or the deadline."""
    HELD = "held"
    """It starts, but ends only after a call of ``SimPool.revive``, even if its deadline passes."""
    HUNG = "hung"
    """Like ``HELD``, but after the timeout the pool raises ``BackendStalled``: the engine stops."""

    LEFT = "left"
    """Like ``HELD``, but after the timeout the pool reports only this transfer as stalled. The
    engine goes on. The pool starts no other transfer until this one has ended."""


class LookupFault(enum.Enum):
    """How the client answers a lookup."""

    NONE = "none"
    """Correctly and soon."""
    SLOW = "slow"
    """Correctly, shortly before or after the scheduler stops waiting."""
    SILENT = "silent"
    """Never."""
    UNKNOWN = "unknown"
    """Without a result, as if a server were unreachable."""
    WRONG_SIZE = "wrong_size"
    """With results for too few or too many blocks."""
    RAISE = "raise"
    """With a ``BackendError``."""


@attrs.frozen(kw_only=True)
class StepFailure:
    """How the steps under way fail.

    Attributes:
        heard_ranks: So many ranks get the steps' messages, and compute wrong KV. 0: they are lost.
        keeps_results: vLLM passes on what connectors have reported in them.
        recomputes: vLLM starts the running requests over, if its release can. Else it aborts all.
    """

    heard_ranks: int
    keeps_results: bool = True
    recomputes: bool = False


@attrs.frozen
class FaultPlan:
    """Which faults occur, and how often.

    Attributes:
        loads: Faults of loads. Each load draws one on each rank. To make a fault more frequent,
            list it more than once.
        stores: The same for stores.
        lookups: The same for lookups.
        latency_s: Shortest and longest time that a transfer takes without a fault.
        arrival_s: Shortest and longest time between the report that a load can no longer fail and
            its end.
        evict_percent: How often the store evicts an object between the lookup and the load.
        lookup_s: Shortest and longest time that a lookup takes. None: a quarter of a transfer's.
    """

    loads: Sequence[TransferFault] = (TransferFault.NONE,)
    stores: Sequence[TransferFault] = (TransferFault.NONE,)
    lookups: Sequence[LookupFault] = (LookupFault.NONE,)
    latency_s: tuple[float, float] = (0.0, 0.03)
    arrival_s: tuple[float, float] = (0.0, 0.01)
    evict_percent: int = 0
    lookup_s: tuple[float, float] | None = None


CALM = FaultPlan()
"""Nothing goes wrong."""

LATE_ARRIVALS = FaultPlan(arrival_s=(0.0, 0.12))
"""Nothing goes wrong, but the last bytes of a load arrive many steps after the report that it can
no longer fail. In between, anything else can happen to its request."""

TRANSFERS = {fault.value: fault for fault in TransferFault}
LOOKUPS = {fault.value: fault for fault in LookupFault}


class FaultSource:
    """Draws faults from a plan.

    Args:
        seed: Decides every draw.
    """

    def __init__(self, seed: int) -> None:
        self.plan = CALM
        self._random = random.Random(seed)

    def load(self) -> TransferFault:
        """Draws the fault of a load."""
        return self._random.choice(self.plan.loads)

    def store(self) -> TransferFault:
        """Draws the fault of a store."""
        return self._random.choice(self.plan.stores)

    def lookup(self) -> LookupFault:
        """Draws the fault of a lookup."""
        return self._random.choice(self.plan.lookups)

    def latency_s(self) -> float:
        """Draws how long something takes."""
        return self._random.uniform(*self.plan.latency_s)

    def lookup_s(self) -> float:
        """Draws how long a lookup takes."""
        limits_s = self.plan.lookup_s
        return self.latency_s() / 4 if limits_s is None else self._random.uniform(*limits_s)

    def arrival_s(self) -> float:
        """Draws how long the last bytes take after a load can no longer fail."""
        return self._random.uniform(*self.plan.arrival_s)

    def evicts(self) -> bool:
        """Draws whether an object of a hit is evicted."""
        return self._random.random() * 100 < self.plan.evict_percent

    def index(self, count: int) -> int:
        """Draws a number below ``count``."""
        return self._random.randrange(count)
