# SPDX-License-Identifier: Apache-2.0
"""What a rank and its server say at the server's own socket, over a ``Channel``.

A rank sends ``Join`` until its ``Welcome`` has its pool's location. Then it sends ``Poll`` and gets
``Status`` for as long as it lives. Its lookups and transfers go to the socket of its pool. An
``Errand`` has a connection of its own, and gets one ``Welcome``.

A server may outlive an upgrade of its engines. So ``Versioned`` and ``Welcome.refusal`` must never
change, and new fields need defaults.
"""

from fractions import Fraction
from typing import Any, Final

import attrs
import msgspec

from umbp.backends.base import PoolSite, PoolStats, WorkerSite
from umbp.backends.shared_epoch import EpochStart

VERSION: Final = 2
"""Version of the messages. Engines of version 1 may follow a disk's epoch file and miss resets."""

POLL_S: Final = 0.5

SILENT_S: Final = 2.0
"""How long a rank or a server may be silent before the other side counts it as hung."""

REST_S: Final = 5.0
"""How long an engine may report no metrics before another engine takes over reporting on the pool.
Even an idle vLLM server reports."""


@attrs.frozen
class Layout:
    """How an engine spreads its KV over pools. See ``WorkerSite``.

    Attributes:
        shares: The ranks of each pool, and the numerator and denominator of its share.
    """

    shares: tuple[tuple[tuple[int, ...], int, int], ...]
    shards: dict[int, tuple[int, ...]]

    @classmethod
    def of(cls, site: WorkerSite) -> "Layout":
        shares = ((one.ranks, *one.share.as_integer_ratio()) for one in site.all_pools)
        return cls(tuple(shares), dict(site.shards))

    @property
    def pools(self) -> tuple[PoolSite, ...]:
        return tuple(PoolSite(ranks, Fraction(*share)) for ranks, *share in self.shares)

    @property
    def rank_count(self) -> int:
        return sum(len(one.ranks) for one in self.pools)

    def pool_of(self, rank: int) -> PoolSite:
        return next(one for one in self.pools if rank in one.ranks)


class Versioned(msgspec.Struct, frozen=True):
    version: int


class Label(msgspec.Struct, frozen=True):
    """The manifest and the model of a namespace, for the disk. See ``Backend.label_kv_on_disk``."""

    namespace: bytes
    manifest: dict[str, Any]
    model: str


class Errand(Versioned, frozen=True, kw_only=True):
    """Asks to save a label on the disk, or else the last reset. A ``Join`` reads as no errand.

    Attributes:
        wants_history: Asks instead for one byte with the file of the server's ``History``. The
            connection then stays open, so that the engine sees the server end.
    """

    is_errand: bool = False
    label: Label | None = None
    wants_history: bool = False


class Join(Versioned, frozen=True, kw_only=True):
    """Asks the server to admit a rank to its pool.

    Attributes:
        name: Unique among all ranks. The ids of the rank's prefixes begin with it.
        since_ns: When the engine started. The oldest that works reports on the pool.
        earlier: See ``WorkerPool.adopt_namespaces``.
    """

    name: str
    since_ns: int
    namespace: bytes
    earlier: tuple[bytes, ...]
    rank: int
    layout: Layout
    object_sizes: tuple[int, ...]
    has_gpu: bool


class Place(msgspec.Struct, frozen=True):
    """The location of a pool in the server's memory file.

    ``generation`` identifies the pool's socket, so that a rank notices a restart of the server.
    """

    generation: int
    offset: int
    size_bytes: int
    has_disk: bool


class Welcome(msgspec.Struct, frozen=True):
    """The server's reply to a ``Join`` or an ``Errand``.

    Attributes:
        place: The location of the rank's pool, once the rank is admitted.
        refusal: Why the server refuses, and the cure.
        work: What the server must finish before it admits the rank.
        is_saved: Whether the disk has the reset.
    """

    place: Place | None = None
    refusal: str = ""
    work: str = ""
    is_saved: bool = False


class Poll(msgspec.Struct, frozen=True):
    """What has happened in a rank since its last poll.

    Attributes:
        entered, left: The epochs that it has entered and left.
        reading_share: The part of that time in which one of its loads waited for the disk.
        rest_s: How long ago its engine last reported metrics.
        shown: The gauges of the pool in that report.
    """

    entered: list[EpochStart]
    left: list[int]
    wants_evictions: bool
    reading_share: float
    rest_s: float
    shown: dict[str, int]


class Status(msgspec.Struct, frozen=True):
    """The state of a rank's pool.

    Attributes:
        is_reporter: Whether this rank puts ``stats`` into its metrics. One rank of a pool does.
        other_readers: How many other engines wait for the disk, on average.
        log: The server's new lines, each with its level.
        shown: The sum of the gauges that other engines show. One that rests cannot withdraw them.
    """

    stats: PoolStats
    is_reporter: bool
    other_readers: float
    evictions: list[bytes]
    log: list[tuple[int, str]]
    shown: dict[str, int]
