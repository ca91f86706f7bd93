# SPDX-License-Identifier: Apache-2.0
"""Keeps KV out of the pool that builds on the load of a connector which may not be exact.

Such KV is *doubtful*. So is all that a request computes after it, or after a hit on it in vLLM's
cache. vLLM and the other connector use it as they would without umbp.
"""

import logging
from collections import Counter
from collections.abc import Iterable
from typing import Final

import attrs

from umbp.connector.scheduler.views import BlockPool, Request
from umbp.connector.vllm_compat.exact_connectors import VOUCH
from umbp.fsm import TransferLease

logger = logging.getLogger(__name__)

_SPARE_HASHES: Final = 4096
"""By how many the hashes may exceed twice those of the last sweep, before the next one."""


@attrs.frozen(eq=False)
class _Doubt:
    """The index of a request's first doubtful hash, and its hashes from there that are recorded."""

    begin: int
    hashes: set[bytes] = attrs.Factory(set)


class DoubtfulKv:
    """Knows the hashes under which a request or vLLM's cache may have doubtful KV.

    It goes by hashes, because a postponed store, a deferred store or a refill takes whichever KV a
    block has under its hash, even if another request has put it there.
    """

    def __init__(self, block_pool: BlockPool, group_count: int, unit_tokens: int) -> None:
        self._pool, self._groups, self._unit_tokens = block_pool, range(group_count), unit_tokens
        self._requests: dict[Request, _Doubt] = {}
        # Each doubtful hash, and how many of these requests have it.
        self._holders: Counter[bytes] = Counter()
        self._sweep_at = _SPARE_HASHES
        self._has_warned = False
        # Of the request that vLLM is admitting: its id and its hit on the GPU, and who loads.
        self._asked: tuple[str, int] = "", 0
        self._is_own_load = False

    def __bool__(self) -> bool:
        return bool(self._holders or self._requests)

    def __contains__(self, request: Request) -> bool:
        return bool(self._requests) and request in self._requests

    def queued(self, request: Request) -> None:
        """Forgets the hashes of a new request whose doubtful KV is gone, so it may store them."""
        if len(self._holders) > self._sweep_at:
            self._forget_gone(list(self._holders))
            self._sweep_at = 2 * len(self._holders) + _SPARE_HASHES
        elif self._holders:
            self._forget_gone(self._holders.keys() & request.block_hashes)

    def asked(self, request: Request, local_tokens: int) -> None:
        """Records where any load for a request would begin."""
        self._asked, self._is_own_load = (request.request_id, local_tokens), False

    def admitted(self, request: Request, *, is_own_load: bool) -> None:
        """Doubts a request that has got blocks, if it may have a hit on doubtful KV."""
        self._is_own_load = is_own_load
        if self:
            self.follow()
            found = (at for at, one in enumerate(request.block_hashes) if one in self._holders)
            if (begin := next(found, None)) is not None:
                self._doubt(request, begin)

    def loads(self, request: Request, inexact: str) -> None:
        """Doubts the request that has just got blocks for a load, unless that load is umbp's."""
        # A connector of unknown kind around umbp need not have asked it.
        request_id, local_tokens = self._asked
        was_asked = request_id == request.request_id
        if was_asked and self._is_own_load:
            return
        self._doubt(request, local_tokens // self._unit_tokens if was_asked else 0)
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "umbp cannot know where the KV of %s comes from, so it stores nothing that builds "
                "on another connector's load; if that is the very KV that this engine would "
                'compute, set "%s": true in the kv_connector_extra_config of that connector',
                inexact,
                VOUCH,
            )

    def follow(self) -> None:
        """Records the hashes that doubtful requests have got since the last call."""
        for request, doubt in self._requests.items():
            self._record(request, doubt)

    def ended(self, request: Request) -> None:
        """Forgets a request. Its hashes stay doubtful while vLLM caches them."""
        if request in self:
            doubt = self._requests.pop(request)
            self._record(request, doubt)
            self._holders.subtract(doubt.hashes)

    def is_in(self, store: TransferLease) -> bool:
        """Returns whether a store may copy doubtful KV. Call ``follow`` first."""
        return any(not self._holders.keys().isdisjoint(part.block_hashes) for part in store.parts)

    def _doubt(self, request: Request, begin: int) -> None:
        known = self._requests.get(request) or _Doubt(begin)
        self._requests[request] = doubt = _Doubt(min(known.begin, begin), known.hashes)
        self._add(doubt, request.block_hashes[doubt.begin :])

    def _record(self, request: Request, doubt: _Doubt) -> None:
        # Each hash covers those before it, so all before a recorded one are recorded.
        hashes = request.block_hashes
        at = len(hashes)
        while at > doubt.begin and hashes[at - 1] not in doubt.hashes:
            at -= 1
        if at < len(hashes):
            self._add(doubt, hashes[at:])

    def _add(self, doubt: _Doubt, hashes: Iterable[bytes]) -> None:
        new = set(hashes) - doubt.hashes
        doubt.hashes.update(new)
        self._holders.update(new)

    def _forget_gone(self, hashes: Iterable[bytes]) -> None:
        for one in hashes:
            found = (self._pool.get_cached_block(one, [group]) for group in self._groups)
            if not (self._holders[one] or any(found)):
                del self._holders[one]
