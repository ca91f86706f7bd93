# SPDX-License-Identifier: Apache-2.0
"""What retention sees of an engine. The scheduler and ``umbp size`` each implement it.

Positions are in tokens. A *hash index* is an index into a request's block hashes.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

HashRange: TypeAlias = tuple[int, int, int, int]
"""The index of a group, then start, stop and step of a range of block hashes."""

Blocks: TypeAlias = Any
"""A request's GPU blocks. Only ``GpuCache`` looks into them."""


class PoolBlocks(NamedTuple):
    """A pool's capacity in blocks.

    Attributes:
        capacity: The capacity of its largest tier, or 0 if that is unknown.
        exclusive: The capacity of its host memory if the pool can be exclusive, else 0.
    """

    capacity: int = 0
    exclusive: int = 0


class Source(Protocol):
    """The engine's own object of a request."""

    @property
    def block_hashes(self) -> Sequence[bytes]: ...


class Request(Protocol):
    """A request, which retention only reads. ``umbp.fsm.RequestContext`` explains the fields."""

    request_id: str
    generation: int
    local_tokens: int
    planned_tokens: int
    store_end_tokens: int
    skips_stores: bool

    @property
    def source(self) -> Source: ...


class Ending(NamedTuple):
    """What the engine knows of a request when it finishes.

    Attributes:
        table: Its blocks.
        found_tokens: So many first tokens do not count as missed, even if it has computed them.
        has_blocks: False if it was aborted in the queue.
    """

    table: Blocks
    prompt_tokens: int
    computed_tokens: int
    was_preempted: bool = False
    found_tokens: float = 0
    has_blocks: bool = True


class Part(Protocol):
    """Blocks of one KV cache group, and the hash of each."""

    @property
    def group_index(self) -> int: ...
    @property
    def block_hashes(self) -> Sequence[bytes]: ...
    @property
    def block_ids(self) -> Sequence[int]: ...


class Group(Protocol):
    """A KV cache group. ``umbp.connector.kv.hits.Group`` explains the fields."""

    @property
    def index(self) -> int: ...
    @property
    def block_tokens(self) -> int: ...
    @property
    def needs_all_blocks(self) -> bool: ...
    @property
    def is_state(self) -> bool: ...
    @property
    def drops_unit(self) -> bool: ...


class PrefixRules(Protocol):
    """Which of a prefix's hashes have objects in each group. ``GroupRules`` explains it."""

    hash_tokens: int
    is_simple: bool
    is_fine: bool
    keys_per_unit: float

    @property
    def groups(self) -> Sequence[Group]: ...
    @property
    def checkpoints(self) -> object | None: ...
    def used_ranges(self, resumed_tokens: int, end_tokens: int) -> list[HashRange]: ...
    def block_ends(self, group: Any, end_tokens: int) -> HashRange: ...
    def tail_counts(self) -> dict[int, int]: ...


class GpuCache(Protocol):
    """The engine's prefix cache, and its *deferred stores*, which begin just before an eviction.

    It refuses every store that could be wrong, whatever retention asks for.

    Attributes:
        block_count: Its capacity.
        id_count: All block ids are below this.
        can_defer: Whether it has deferred stores at all.
        sees_ahead: Whether they begin early enough that it rarely overwrites such a block.
    """

    block_count: int
    id_count: int
    can_defer: bool
    sees_ahead: bool

    @property
    def defers(self) -> bool:
        """Whether the stores of new blocks are deferred now."""

    @property
    def has_deferred(self) -> bool:
        """Whether any store is deferred."""

    def defer_new_blocks(self, *, is_wanted: bool) -> None:
        """Sets whether to defer the stores of new blocks, even without ``lazy_offload``."""

    def defer_again(self, request: Any, table: Blocks | None) -> bool:
        """Defers new stores of a request's blocks of full attention. Returns whether it did.

        ``table`` is that of its ``Ending``, or None for a request that runs.
        """

    def defer_stored(self, request: Any, parts: Any) -> bool:
        """Defers a new store of what a running request has just stored. Returns whether it did."""

    def still_deferred(self, block_hashes: Sequence[bytes], group: Any) -> list[bytes]:
        """Returns the hashes whose block in ``group`` still waits for its deferred store."""

    def cancel(self, block_hashes: Sequence[bytes], groups: Any) -> None:
        """Cancels the deferred stores of these hashes in these groups."""

    def take_deferred(self) -> Sequence[Part]:
        """Cancels all deferred stores, and returns their blocks by group."""

    def may_store_again(self, request: Any) -> bool:
        """Returns whether the blocks of a running request's ``planned_tokens`` may be stored."""

    def settled_tokens(self, request: Any, end_tokens: int) -> int:
        """Returns where the first open store of a request's prefix begins, or ``end_tokens``."""

    def blocks_of(self, request: Any) -> Blocks:
        """Returns the blocks that a request has now, for a later ``Refill``."""

    def block_ids(self, table: Blocks, group_index: int) -> Sequence[int]:
        """Returns the ids of one group's blocks in the table of a finished request."""

    def watch(self, table: Blocks) -> None:
        """Lets ``has_evicted`` notice if the cache evicts the blocks of a finished request."""

    def has_evicted(self) -> bool:
        """Returns whether the cache has evicted a block since ``forget_evictions``."""

    def forget_evictions(self) -> None: ...
