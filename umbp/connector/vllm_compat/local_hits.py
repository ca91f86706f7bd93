# SPDX-License-Identifier: Apache-2.0
"""Lets a restore keep the blocks of full attention that are still in vLLM's own cache.

vLLM's hit ends where every cache group can resume, so it is 0 without a state or a window. vLLM can
offer its attention blocks to a connector (``supports_divergent_local_hybrid_hits``), but not beside
windows, and it computes the whole prompt if the connector adds only a state. So umbp finds its
matched tokens first, while vLLM searches its cache, and lengthens that hit only for a load.
"""

import contextlib
import copy
import functools
import logging
import operator
import weakref
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, Final, NamedTuple, TypeAlias

from vllm.v1.core.kv_cache_utils import make_block_hash_with_group_id

from umbp.connector.vllm_compat.patching import intercept

logger = logging.getLogger(__name__)

Blocks: TypeAlias = Mapping[int, Sequence[Any]]
"""vLLM's ``KVCacheBlock`` objects from the start of a prompt, by the index of their group."""


_HASH_OF: Final = operator.attrgetter("block_hash")


class _Search(NamedTuple):
    """A waiting request's cached attention blocks, valid while they have the hashes ``keys``."""

    question: tuple[int, bytes]
    blocks: Blocks
    keys: Mapping[int, list[bytes]]


class LocalHit:
    """vLLM's hit for a request of which one group has more blocks than another.

    Attributes:
        tokens: Where all groups can resume.
        unit_tokens: A connector's part begins at a multiple of this.
        found: What vLLM takes for its hit.
    """

    def __init__(self, hits: "LocalHits", request: Any, found: tuple[Any, int, int, bool]) -> None:
        self._hits, self._request, self.found = hits, request, found
        self._blocks, self.tokens, self._longest_tokens, _ = found
        self.unit_tokens = hits.unit_tokens

    @property
    def offered_tokens(self) -> int:
        """The hit that vLLM will show to its connector."""
        return self.found[1] - self.found[1] % self.unit_tokens

    @functools.cached_property
    def attention(self) -> Blocks:
        """The whole blocks that each group of full attention has."""
        return self._hits.attention(self._request, self._longest_tokens)

    def lengthen(self, tokens: int, attention: Blocks) -> Blocks:
        """Makes vLLM count ``tokens`` as its hit, if a connector adds to them.

        Returns the blocks that each group keeps. vLLM allocates the rest of what a group reads.
        """
        manager = self._hits.manager
        common = self._blocks
        if self.tokens % self.unit_tokens:
            common = manager.truncate_computed_blocks(common, self.offered_tokens)
        kept = {**dict(enumerate(common.blocks)), **attention}
        blocks = manager.create_kv_cache_blocks(tuple(map(list, kept.values())))
        # The last value makes vLLM return to the hit of all groups if it then loads nothing.
        self.found = blocks, tokens, self._longest_tokens, True
        return kept


class LocalHits:
    """Lets a listener lengthen vLLM's own hits with the full attention blocks still on the GPU."""

    def __init__(self, scheduler: Any, full_groups: Set[int]) -> None:
        self.manager = scheduler.kv_cache_manager
        self.unit_tokens: int = scheduler.block_size
        self._scheduler = scheduler
        coordinator = self.manager.coordinator
        self._full = {index: coordinator.single_type_managers[index] for index in full_groups}
        # Another group would search the whole prompt for a state or a window.
        self._search = copy.copy(coordinator)
        self._search.attention_groups = [
            one for one in coordinator.attention_groups if one.group_ids[0] in full_groups
        ]
        self._found: weakref.WeakKeyDictionary[Any, _Search] = weakref.WeakKeyDictionary()
        self._patches = contextlib.ExitStack()

    @classmethod
    def of(cls, scheduler: Any, connector: object, full_groups: Set[int]) -> "LocalHits | None":
        """Returns a scheduler's ``LocalHits``, or None if ``connector`` may not lengthen its hits.

        If another connector got the longer hit, it would take it for one of all groups.
        """
        has_groups = hasattr(scheduler.kv_cache_manager.coordinator, "attention_groups")
        may_change = full_groups and has_groups and always_wins(connector, scheduler.connector)
        return cls(scheduler, full_groups) if may_change else None

    def follow(self, listener: Callable[[Any, LocalHit], None]) -> None:
        """Patches vLLM to call ``listener`` if a group has cached blocks beyond a request's hit.

        vLLM then uses the hit as the listener leaves it. ``close`` undoes the patch.
        """

        def search(plain: Callable[..., Any], /, request: Any, *args: Any, **kwargs: Any) -> Any:
            found = plain(request, *args, **kwargs)
            _, tokens, longest_tokens, is_lengthened = found
            if longest_tokens <= tokens or is_lengthened:
                return found
            hit = LocalHit(self, request, found)
            listener(request, hit)
            return hit.found

        patch = intercept(self._scheduler, "_get_local_prefix_cache_hit", search)
        self._patches.enter_context(patch)
        if hasattr(self.manager, "get_zeroing_block_ids_in_range"):  # Before vLLM 0.32.
            patch = intercept(self.manager, "get_zeroing_block_ids_in_range", self._loaded_only)
            self._patches.enter_context(patch)

    def _loaded_only(self, plain: Callable[..., list[int]], /, *args: Any) -> list[int]:
        """Returns the blocks that vLLM must not zero, because a load writes them.

        vLLM counts all blocks of the connector's tokens. But a kept one, which has a hash, may be
        new to another request of this step.
        """
        blocks = self.manager.block_pool.blocks
        return [block_id for block_id in plain(*args) if blocks[block_id].block_hash is None]

    def attention(self, request: Any, limit_tokens: int) -> Blocks:
        """Returns a request's cached whole blocks of full attention before ``limit_tokens``."""
        unit, hashes = self.manager.block_pool.hash_block_size, request.block_hashes
        # Each hash covers those before it.
        question, found = (limit_tokens, hashes[-1]), self._found.get(request)
        if found is not None and found.question == question:
            now = {index: list(map(_HASH_OF, blocks)) for index, blocks in found.blocks.items()}
            if now == found.keys:
                return found.blocks
        blocks, keys = self._search_attention(request, limit_tokens), {}
        for index, manager in self._full.items():
            step = manager.block_size // unit
            ends = hashes[step - 1 : len(blocks[index]) * step : step]
            keys[index] = [make_block_hash_with_group_id(one, index) for one in ends]
        self._found[request] = _Search(question, blocks, keys)
        return blocks

    def _search_attention(self, request: Any, limit_tokens: int) -> Blocks:
        blocks, ends = self._search.find_longest_cache_hit_per_group(
            request.block_hashes, request.num_tokens - 1
        )
        return {
            index: blocks[index][: min(ends[index], limit_tokens) // manager.block_size]
            for index, manager in self._full.items()
        }

    def close(self) -> None:
        self._patches.close()


def always_wins(connector: object, outer: Any) -> bool:
    """Returns whether ``outer`` is known to take any hit of ``connector``, whatever others have."""
    if outer is connector:
        return True
    if type(outer).__name__ != "MultiConnector":
        return False
    if not always_wins(connector, outer._connectors[0]):
        return False
    # Without options, the first hit wins. With "load_policy": "range_aware", the longest does.
    extra = outer._kv_transfer_config.kv_connector_extra_config
    names = [name for name, value in extra.items() if name != "connectors" and value is not None]
    if names:
        logger.info(
            "MultiConnector has the option %s, so restores also load the attention blocks that the "
            "GPU still has",
            ", ".join(names),
        )
    return not names
