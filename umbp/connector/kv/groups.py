# SPDX-License-Identifier: Apache-2.0
"""Uses vLLM's own classes to find out where a hit ends and which blocks it needs.

A model may have several KV cache groups: full attention, sliding windows, recurrent state. A hit
must end where every group can resume. The rules for this differ between vLLM's releases, so umbp
does not copy them. Instead, umbp lets vLLM's coordinator search the blocks that a lookup has found.
So a restored prefix ends exactly where a hit in vLLM's own cache would end.

All positions are in tokens. In these functions, ``table`` has a request's block ids for each group,
and ``block_hashes[i]`` is vLLM's hash of the tokens before ``(i + 1) * hash_tokens``. Such an ``i``
is a *hash index*, and an index into a group's row of ``table`` is a *block index*.
"""

import copy
import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, TypeAlias

import attrs
import numpy as np
import numpy.typing as npt
from vllm.v1.core.kv_cache_utils import make_block_hash_with_group_id

from umbp.backends.base import LookupPart
from umbp.connector import vllm_compat
from umbp.connector.kv.hits import NULL_BLOCK_ID, Group, GroupsHit, Hit, RunHit
from umbp.connector.kv.kinds import NO_PREFIX_CACHING
from umbp.connector.kv.windows import WindowCheckpoints
from umbp.errors import ConfigError
from umbp.fsm import LeasePart
from umbp.retention.engine import HashRange

logger = logging.getLogger(__name__)

BoolArray: TypeAlias = npt.NDArray[np.bool_]


class _Found:
    """A substitute for vLLM's ``KVCacheBlock``. Its hash is ``block_hashes[hash_index]``."""

    __slots__ = ("hash_index", "is_null")

    def __init__(self, hash_index: int | None) -> None:
        self.hash_index = hash_index
        self.is_null = hash_index is None


class _FoundBlocks:
    """A substitute for vLLM's ``BlockPool``. Contains the blocks that a lookup has found."""

    def __init__(self, hash_tokens: int) -> None:
        self.hash_block_size = hash_tokens
        self.null_block = _Found(None)
        # For the current request: the index of each hash, and which hashes each group has.
        self.hash_indexes: dict[bytes, int] = {}
        self.found: dict[int, bytes] = {}
        # Results of ``get_cached_block`` by number of groups and hash index. They are reused,
        # because creating objects for every block of a long prompt takes longer than vLLM's search.
        self._rows: defaultdict[int, list[tuple[_Found, ...]]] = defaultdict(list)

    def is_block_unmaterialized(self, _: Any) -> bool:
        """Returns False, because a stored block is always filled. vLLM asks since 0.36."""
        return False

    def get_cached_block(self, block_hash: bytes, group_ids: Sequence[int]) -> Any:
        """Returns the block with this hash in each group, or None if a group lacks the block."""
        hash_index = self.hash_indexes.get(block_hash)
        if hash_index is None:
            return None
        # A loop is faster than a generator, and vLLM calls this for every block of a prompt.
        for index in group_ids:
            if not self.found[index][hash_index]:
                return None
        rows = self._rows[len(group_ids)]
        if hash_index >= len(rows):
            more = range(len(rows), len(self.hash_indexes))
            rows.extend((_Found(one),) * len(group_ids) for one in more)
        return rows[hash_index]


class GroupRules:
    """Finds a request's hit, and the blocks to look up, load and store in each KV cache group.

    It applies vLLM's own rules through a *probe*, a copy of vLLM's coordinator and managers that
    searches the results of a lookup. ``sparse_groups`` has the indexes of groups that cannot resume
    inside a block.
    """

    def __init__(self, kv_cache_manager: Any, sparse_groups: frozenset[int] = frozenset()) -> None:
        if not kv_cache_manager.enable_caching:
            raise ConfigError(f"umbp cannot serve this engine: {NO_PREFIX_CACHING}")
        coordinator = kv_cache_manager.coordinator
        self.hash_tokens: int = coordinator.block_pool.hash_block_size
        self._pool = _FoundBlocks(self.hash_tokens)
        self._coordinator = _with_pool(coordinator, self._pool)
        self.groups = _groups(coordinator, self.hash_tokens, sparse_groups)
        managers = coordinator.single_type_managers
        # Whether a hit is always a run of blocks without gaps, in one group.
        self.is_simple = len(managers) == 1 and any(
            group.keeps_all_blocks and not group.drops_unit for group in self.groups
        )
        self.has_state = any(group.is_state for group in self.groups)
        self.is_fine = any(group.is_fine for group in self.groups)
        # How many keys a refresh of a whole prefix names for each hash block, on one rank.
        self.keys_per_unit = sum(1 / group.step for group in self.groups)
        sizes = {group.index: group.block_tokens for group in self.groups}
        drops = any(group.drops_unit for group in self.groups)
        self.checkpoints = WindowCheckpoints.of(
            coordinator.kv_cache_config, sizes, kv_cache_manager.max_model_len, drops_unit=drops
        )
        self._last_chunk_tokens = vllm_compat.last_chunk_tokens(coordinator)
        self._managers = managers
        self._probe_managers = self._coordinator.single_type_managers
        self._has_warned = False
        found = ((one.index, vllm_compat.kept_state(managers[one.index])) for one in self.groups)
        self._kept_states = {index: kept for index, kept in found if kept is not None}
        # Whether a request that gives its blocks back has a state or a window to store.
        has_window = self.checkpoints is not None and not self.checkpoints.is_dense_in_outputs
        self.has_last_checkpoint = bool(self._kept_states) if self.has_state else has_window

    def hit_limit(self, request_tokens: int, hash_count: int) -> int:
        """Returns the most tokens that a hit may have, so that vLLM can compute the rest.

        ``request_tokens`` is the request's length, and ``hash_count`` the number of its hashes.
        """
        hashed = hash_count * self.hash_tokens
        for group in self.groups if self.has_state else ():
            # From inside a state's block, vLLM may compute only to its end. But no chunk may end
            # among the tokens that a drafter reads ahead, so the request would never get further.
            size = group.block_tokens
            if group.is_state and hashed // size < (request_tokens - 1) // size:
                hashed -= hashed % size
        return max(0, min(hashed, request_tokens - self._last_chunk_tokens))

    def ask(self, block_hashes: Sequence[bytes], local_tokens: int) -> tuple[LookupPart, ...]:
        """Returns each group's block hashes to look up, after the ``local_tokens`` on the GPU."""
        parts = []
        for group in self.groups:
            asked = self._asked(group, local_tokens, len(block_hashes))
            hashes = (
                block_hashes[asked]
                if isinstance(asked, slice)
                else [block_hashes[index] for index in asked]
            )
            parts.append(LookupPart(group.index, hashes))
        return tuple(parts)

    def hit(  # noqa: PLR0913 - keyword-only
        self,
        present: Sequence[BoolArray],
        block_hashes: Sequence[bytes],
        *,
        local_tokens: int,
        limit_tokens: int,
        request_tokens: int,
        on_gpu: Mapping[int, int] | None = None,
    ) -> Hit:
        """Returns the longest prefix, up to ``limit_tokens``, after which every group can resume.

        ``present`` says, for each hash that ``ask`` returned, whether every rank has the object.
        ``local_tokens`` is vLLM's own hit, and ``request_tokens`` the request's length. ``on_gpu``
        says how many first blocks of full attention need no load, by group index.
        """
        if self.is_simple:
            (mask,), (group,) = present, self.groups
            hole = mask.tobytes().find(False)
            run = len(mask) if hole < 0 else hole
            end = min(local_tokens // self.hash_tokens + run, limit_tokens // self.hash_tokens)
            return RunHit(end * self.hash_tokens, group, block_hashes)
        if not any(mask.any() for mask in present):
            return GroupsHit(local_tokens, {})
        stored = {}
        for group, mask in zip(self.groups, present, strict=True):
            stored[group] = found = np.zeros(len(block_hashes), dtype=bool)
            found[: local_tokens // self.hash_tokens] = True
            found[self._asked(group, local_tokens, len(block_hashes))] = mask
        counts = {one: on_gpu[one.index] for one in self.groups if on_gpu and one.index in on_gpu}
        while True:
            hit = self._search(stored, counts, block_hashes, limit_tokens, request_tokens)
            # A request cannot share the block in which its hit ends, because it writes into it.
            cut = {
                group: whole
                for group, count in hit.gpu_counts.items()
                if count > (whole := hit.end_tokens // group.block_tokens)
            }
            if not cut:
                break
            counts |= cut
        if not any(group.needs_all_blocks for group in self.groups):
            hit.shared_tokens = self._parting(stored, hit.end_tokens)
        if hit.end_tokens > local_tokens and not self._would_fill(hit, local_tokens):
            self._warn_of_unfilled()
            return GroupsHit(local_tokens, {})
        return hit

    def _search(
        self,
        stored: Mapping[Group, BoolArray],
        on_gpu: Mapping[Group, int],
        block_hashes: Sequence[bytes],
        limit_tokens: int,
        request_tokens: int,
    ) -> GroupsHit:
        """Returns the hit that vLLM's coordinator finds among the stored blocks and the GPU's.

        ``stored`` has a mask over ``block_hashes`` for each group. ``on_gpu`` says how many first
        blocks of a group count as found, because the GPU KV cache has them.
        """
        pool = self._pool
        pool.hash_indexes = dict(zip(block_hashes, range(len(block_hashes)), strict=True))
        ends = {}
        for group, found in stored.items():
            step = group.block_tokens // self.hash_tokens
            ends[group] = slice(step - 1, on_gpu.get(group, 0) * step, step)
            anywhere = found.copy()
            anywhere[ends[group]] = True
            pool.found[group.index] = anywhere.tobytes()
        try:
            blocks, end_tokens, further = vllm_compat.find_hit(
                self._coordinator, block_hashes, limit_tokens, request_tokens
            )
        finally:
            pool.hash_indexes, pool.found = {}, {}
        gpu_counts = {}
        for group in on_gpu:
            lacking = np.flatnonzero(~stored[group][ends[group]][: len(blocks[group.index])])
            if lacking.size:
                gpu_counts[group] = int(lacking[-1]) + 1
        hashes = {
            group: {
                block_index: block_hashes[block.hash_index]
                for block_index, block in enumerate(blocks[group.index])
                if not block.is_null
            }
            for group in self.groups
        }
        shared = end_tokens + further if further else 0
        return GroupsHit(end_tokens, hashes, gpu_counts=gpu_counts, shared_tokens=shared)

    def _parting(self, stored: Mapping[Group, BoolArray], end_tokens: int) -> int:
        """Returns where a prompt's last stored block ends, in tokens, or 0 if the hit gets there.

        The prompt diverges from an earlier one there, so vLLM should keep a window or a state.
        """
        shared = 0
        for group, found in stored.items():
            if (hash_indexes := np.flatnonzero(found)).size:
                tokens = (int(hash_indexes[-1]) + 1) * self.hash_tokens
                shared = max(shared, tokens - group.drops_unit * group.block_tokens)
        return shared if shared > end_tokens else 0

    def _would_fill(self, hit: GroupsHit, local_tokens: int) -> bool:
        """Returns whether a hit has, in each group, the first block that a load must fill."""
        for group, blocks in hit.blocks.items():
            skipped = self._managers[group.index].get_num_skipped_tokens(hit.end_tokens)
            first = hit.first_read(group, max(skipped, local_tokens) // group.block_tokens)
            if first * group.block_tokens < hit.end_tokens and first not in blocks:
                return False
        return True

    def load_parts(
        self, hit: Hit, request_id: str, table: Sequence[Sequence[int]], begin_tokens: int
    ) -> tuple[LeasePart, ...] | None:
        """Returns the blocks to load, or None if vLLM may read or cache one that the hit lacks.

        Also keeps the allocated blocks that the load leaves empty out of vLLM's prefix cache.
        """
        parts = hit.parts(table, begin_tokens)
        if parts is None:
            self._warn_of_unfilled()
        elif isinstance(hit, GroupsHit):
            for group in self.groups:
                own = hit.first_allocated(group, begin_tokens)
                if own < (first := hit.first_read(group, own)):
                    vllm_compat.keep_uncached(self._managers[group.index], request_id, own, first)
        return parts

    def _warn_of_unfilled(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "vLLM allocates other blocks for a load than its hit has, so such prompts are "
                "recomputed; report this with the name of the model"
            )

    def filled_parts(  # noqa: PLR0913 - keyword-only
        self,
        block_hashes: Sequence[bytes],
        table: Sequence[Sequence[int]],
        begin_tokens: int,
        end_tokens: int,
        groups: Iterable[Group] | None = None,
        *,
        checkpoints: Set[int] | None = None,
    ) -> tuple[LeasePart, ...]:
        """Returns the attention blocks to store after a request has computed a range of tokens.

        With the request's own ``checkpoints``, a sliding window stores only the blocks that a hit
        at one of these, or at a regular checkpoint, needs. ``groups`` defaults to all groups.
        """
        parts = []
        for group in self.groups if groups is None else groups:
            if group.is_state:
                continue
            ids = table[group.index]
            first = begin_tokens // group.block_tokens
            last = min(end_tokens // group.block_tokens, len(ids))
            step = group.block_tokens // self.hash_tokens
            hashes = block_hashes[(first + 1) * step - 1 : last * step : step]
            block_ids = tuple(ids[first:last])
            if (
                checkpoints is not None
                and self.checkpoints
                and group.index in self.checkpoints.counts
            ):
                wanted = self.checkpoints.wanted(group, checkpoints, first, last)
                reachable: list[bool] | None = [at in wanted for at in range(first, last)]
            else:
                reachable = vllm_compat.reachable_blocks(
                    self._probe_managers[group.index], first, last
                )
            if reachable is not None or NULL_BLOCK_ID in block_ids:
                kept = [
                    at
                    for at, block_id in enumerate(block_ids)
                    if block_id != NULL_BLOCK_ID and (reachable is None or reachable[at])
                ]
                hashes = [hashes[at] for at in kept]
                block_ids = tuple(block_ids[at] for at in kept)
            if block_ids:
                parent = self.parent_hash(group, block_hashes, (first + 1) * step - 1)
                parts.append(LeasePart(group.index, hashes, block_ids, parent))
        return tuple(parts)

    def last_checkpoint_parts(
        self, request: Any, table: Sequence[Sequence[int]], most_tokens: int, checkpoints: Set[int]
    ) -> tuple[int, tuple[LeasePart, ...]]:
        """Returns the last position at which a request can be resumed, and the blocks to store.

        These are its recurrent states, and the window blocks that ``filled_parts`` has left out for
        ``checkpoints``. Returns ``(0, ())`` if that position is after ``most_tokens``, or if vLLM
        has freed one of the blocks, because no hit could use the others.
        """
        end = self.checkpoints.floor(most_tokens) if self.checkpoints else 0
        parts: list[LeasePart] = []
        for index, kept in self._kept_states.items():
            block_id, boundary = kept.find(request) or (NULL_BLOCK_ID, 0)
            if not 0 < boundary <= most_tokens or (parts and boundary != end):
                return 0, ()
            end = boundary
            block_hash = request.block_hashes[end // self.hash_tokens - 1]
            parts.append(LeasePart(index, (block_hash,), (block_id,)))
        for group in self.groups:
            if self.checkpoints is None or group.index not in self.checkpoints.counts:
                continue
            ids, step = table[group.index], group.block_tokens // self.hash_tokens
            whole = self.checkpoints.window(group, end)
            block_indexes = sorted(
                set(whole) - self.checkpoints.wanted(group, checkpoints, whole.start, whole.stop)
            )
            if any(at >= len(ids) or ids[at] == NULL_BLOCK_ID for at in block_indexes):
                return 0, ()
            if block_indexes:
                hashes = [request.block_hashes[(at + 1) * step - 1] for at in block_indexes]
                parts.append(LeasePart(group.index, hashes, tuple(ids[at] for at in block_indexes)))
        return end, tuple(parts)

    def parent_hash(
        self, group: Group, block_hashes: Sequence[bytes], hash_index: int
    ) -> bytes | None:
        """Returns the hash one block before ``hash_index``, if the group's hits need all blocks.

        Returns None for the first block, and for windows and states.
        """
        before = hash_index - group.block_tokens // self.hash_tokens
        return block_hashes[before] if group.needs_all_blocks and before >= 0 else None

    def block_ends(self, group: Group, end_tokens: int) -> HashRange:
        """Returns (group index, start, stop, step) of the hashes that end a group's blocks.

        The indexes are into a request's block hashes, up to ``end_tokens``.
        """
        step = group.block_tokens // self.hash_tokens
        return group.index, step - 1, end_tokens // group.block_tokens * step, step

    def used_ranges(self, resumed_tokens: int, end_tokens: int) -> list[HashRange]:
        """Returns (group index, start, stop, step) ranges of a request's block hashes to refresh.

        The request has resumed at ``resumed_tokens``, and runs to ``end_tokens``. Earlier states
        and windows are left out, so that the pool can evict them. Full attention comes first,
        because the other groups are useless without it.
        """
        ranges = []
        for group in sorted(self.groups, key=lambda one: not one.needs_all_blocks):
            begin = max(0, resumed_tokens - max(1, 0 if group.is_state else group.reach_tokens))
            begin -= begin % group.block_tokens
            if group.needs_all_blocks and not group.is_fine:
                begin = 0
            elif group.needs_all_blocks:
                ranges.append(self.block_ends(group, begin))
            first = begin // self.hash_tokens + group.step - 1
            ranges.append((group.index, first, end_tokens // self.hash_tokens, group.step))
        return ranges

    def tail_counts(self) -> dict[int, int]:
        """Returns how many last blocks a hit needs of each window or state, by group index.

        If the pool has all windows, or with a drafter, a hit may end two blocks before the last, so
        two more count. Otherwise, these blocks belong to earlier turns, and should age.
        """
        counts = {}
        ends_early = any(group.drops_unit for group in self.groups)
        for group in self.groups:
            if not group.needs_all_blocks:
                tokens = 1 if group.is_state else group.reach_tokens
                counts[group.index] = -(-tokens // group.block_tokens)
                is_dense = not (group.is_state or self.checkpoints)
                counts[group.index] += 2 * (ends_early or is_dense)
        return counts

    def blocks_of(self, request_id: str) -> list[list[Any]]:
        """Returns a copy of each group's list of a request's ``KVCacheBlock`` objects."""
        return [list(row) for row in self.own_lists(request_id)]

    def own_lists(self, request_id: str) -> list[Sequence[Any]]:
        """Returns vLLM's own list of a request's blocks for each group. The lists keep growing."""
        return [one.req_to_blocks.get(request_id, ()) for one in self._managers]

    def is_working_state(self, group_index: int, block_id: int) -> bool:
        """Returns whether a request's next step will overwrite a block's cached recurrent state.

        If the state ends inside its block, vLLM moves the hash to a copy only in that step.
        """
        if not any(one.index == group_index and one.is_state for one in self.groups):
            return False
        manager = self._managers[group_index]
        block = manager.block_pool.blocks[block_id]
        block_index, inside = divmod(block.block_hash_num_tokens or 0, manager.block_size)
        tables = manager.req_to_blocks.values() if inside and block.ref_cnt else ()
        return any(block_index < len(table) and table[block_index] is block for table in tables)

    def cached_blocks(
        self,
        group: Group,
        block_hashes: Sequence[bytes],
        blocks: Sequence[Any],
        hash_indexes: Iterable[int],
    ) -> Iterator[tuple[int, int]]:
        """Yields (hash index, block id) for those of a request's ``blocks`` that vLLM has cached.

        A block counts if it ends at one of ``hash_indexes``, and is cached under that hash.
        """
        step = group.block_tokens // self.hash_tokens
        for hash_index in hash_indexes:
            if (hash_index + 1) % step == 0 and hash_index // step < len(blocks):
                block = blocks[hash_index // step]
                key = make_block_hash_with_group_id(block_hashes[hash_index], group.index)
                if block.block_hash == key:
                    yield hash_index, block.block_id

    def cached_tail(
        self, group: Group, block_hashes: Sequence[bytes], hash_index: int
    ) -> int | None:
        """Returns the id of the GPU block that vLLM caches under a hash that ends inside a block.

        A request with such a hit works on a copy, so its own table lacks the block. Returns None if
        the hash ends a block or is not cached, or if the next step overwrites the block.
        """
        if (hash_index + 1) * self.hash_tokens % group.block_tokens == 0:
            return None
        pool = self._managers[group.index].block_pool
        found = pool.get_cached_block(block_hashes[hash_index], [group.index])
        if not found or self.is_working_state(group.index, found[0].block_id):
            return None
        return int(found[0].block_id)

    def _asked(
        self, group: Group, local_tokens: int, hash_count: int
    ) -> slice | npt.NDArray[np.int64]:
        """Returns the indexes into a request's block hashes that a group must look up.

        These lie after ``local_tokens``, where a hit can use them. The result is a slice or an
        array.
        """
        first, end = local_tokens // (group.step * self.hash_tokens), hash_count // group.step
        reachable = None
        if first < end and not group.is_state and not group.is_fine:
            reachable = vllm_compat.reachable_blocks(self._probe_managers[group.index], first, end)
        if reachable is None:
            return slice((first + 1) * group.step - 1, None, group.step)
        return (np.flatnonzero(reachable) + first + 1) * group.step - 1

    def boundary_parts(
        self,
        block_hashes: Sequence[bytes],
        table: Sequence[Sequence[int]],
        offers: Iterable[tuple[int, int, int]],
        computed_tokens: int,
    ) -> tuple[LeasePart, ...]:
        """Returns the blocks to store for the recurrent states that vLLM ``offers``.

        Each offer has a group index, the id of a block with a state, and the token position at
        which a request can resume from that state. The state's block is stored. If the position is
        inside an attention block, that block is stored, too, and its KV of later tokens does no
        harm.

        When the store begins, the first ``computed_tokens`` tokens of the request have KV.
        """
        ends = {
            group.index: self.hash_tokens if group.is_fine else group.block_tokens
            for group in self.groups
        }
        chosen: dict[int, dict[bytes, int]] = {}
        for group_index, block_id, boundary in offers:
            # If hits end only at block ends, no lookup asks for a boundary inside a block.
            if block_id == NULL_BLOCK_ID or boundary % ends[group_index]:
                continue
            index = boundary // self.hash_tokens - 1
            if not 0 <= index < len(block_hashes):
                continue
            chosen.setdefault(group_index, {})[block_hashes[index]] = block_id
            for group in self.groups:
                if group.is_state or not group.is_fine:
                    continue
                end = boundary + (self.hash_tokens if group.drops_unit else 0)
                block_index, inside = divmod(end, group.block_tokens)
                ids = table[group.index]
                # If a boundary is at the end of a block, the block was stored when it filled.
                if not inside or end > computed_tokens or block_index >= len(ids):
                    continue
                at = end // self.hash_tokens - 1
                if ids[block_index] != NULL_BLOCK_ID and at < len(block_hashes):
                    chosen.setdefault(group.index, {})[block_hashes[at]] = ids[block_index]
        return tuple(
            LeasePart(index, tuple(blocks), tuple(blocks.values()))
            for index, blocks in sorted(chosen.items())
        )


def _with_pool(coordinator: Any, pool: _FoundBlocks) -> Any:
    """Returns a copy of vLLM's coordinator and managers that searches ``pool`` for hits."""
    probe = copy.copy(coordinator)
    probe.block_pool = pool
    probe.single_type_managers = tuple(map(copy.copy, coordinator.single_type_managers))
    for manager in probe.single_type_managers:
        manager.block_pool = pool
    vllm_compat.search_margins(probe)
    return probe


def _groups(coordinator: Any, hash_tokens: int, sparse_groups: frozenset[int]) -> tuple[Group, ...]:
    config = coordinator.kv_cache_config
    partial = bool(coordinator.enable_partial_hash_hits)
    if partial and sparse_groups:
        logger.warning(
            "umbp restores whole blocks only, and may restore far less than vLLM's own cache: a "
            "unit of %d tokens cuts the compressed entries of cache group %d; set "
            "--prefix-match-unit to a multiple of the model's compression ratio",
            hash_tokens,
            min(sparse_groups),
        )
    dropping = vllm_compat.groups_that_drop_a_unit(coordinator)
    groups = []
    for index, group in enumerate(config.kv_cache_groups):
        if not vllm_compat.is_cacheable(group):
            continue
        manager = coordinator.single_type_managers[index]
        block_tokens = manager.block_size
        kind = vllm_compat.group_kind(group)
        # A hit ends at the same token in all groups, so one sparse group limits all groups.
        fine = partial and block_tokens > hash_tokens and not sparse_groups
        groups.append(
            Group(
                index=index,
                block_tokens=block_tokens,
                is_fine=fine,
                drops_unit=index in dropping and not kind.is_state,
                # The request continues the state in one new block, and may keep it in another.
                start_blocks=2 + manager.num_speculative_blocks if kind.is_state else 0,
                max_blocks=manager.max_admission_blocks_per_request,
                step=1 if fine else block_tokens // hash_tokens,
                **attrs.asdict(kind, recurse=False),
            )
        )
    _warn_of_unknown_kinds(groups)
    return tuple(groups)


def _warn_of_unknown_kinds(groups: Iterable[Group]) -> None:
    if names := sorted({name for group in groups for name in group.unknown_classes}):
        logger.warning(
            "umbp does not know the cache manager %s, so it stores and restores nothing; remove "
            "--kv-transfer-config, and report this with the name of the model",
            ", ".join(names),
        )
