# SPDX-License-Identifier: Apache-2.0
"""Begins a new epoch after a reset here or in another engine, and after a change of the model."""

import logging
from collections.abc import Iterator
from concurrent.futures import Future, wait
from typing import Final

import attrs

from umbp.backends.base import EpochSource
from umbp.backends.own_epoch import FollowedEpoch, random_epoch
from umbp.connector.identity.epoch_watch import EpochWatch
from umbp.connector.metadata import ModelChange
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.invalidation import Invalidation
from umbp.connector.scheduler.retention import RetentionLink
from umbp.connector.vllm_compat.scheduler import give_own_salt, is_isolated
from umbp.errors import BackendError
from umbp.fsm import RequestState

logger = logging.getLogger(__name__)

_WAIT_S: Final = 0.002
"""How long a step with new requests waits for the epoch file. Afterwards, only they wait."""


@attrs.define(eq=False)
class Resets:
    """Changes the core's epoch. It is also umbp's ``PinOwner`` for vLLM's own resets.

    ``keeps_kv`` says that umbp cannot always empty vLLM's own cache.

    Attributes:
        model_version: Of the last ``ModelChange``. After one, the engine shares no epoch, and
            follows only the resets of all namespaces, as by ``umbp reset``.
        last_job_id: Transfers up to this one were open when vLLM last reset its own cache.
    """

    _driver: CoreDriver
    _retention: RetentionLink
    _shared_epoch: EpochSource | None
    _invalidation: Invalidation
    _keeps_kv: bool = False
    model_version: int = attrs.field(default=0, init=False)
    last_job_id: int = attrs.field(default=0, init=False)
    _common_epoch: int = attrs.field(default=0, init=False)
    # The reads of the epoch that new requests wait for, and the newest unless a step has waited.
    _reads: dict[Future[int | None], set[str]] = attrs.field(factory=dict, init=False)
    _new_read: Future[int | None] | None = attrs.field(default=None, init=False)

    def __attrs_post_init__(self) -> None:
        if isinstance(self._shared_epoch, FollowedEpoch):
            self._shared_epoch.follow(keeps_kv=self._keeps_kv)

    def reset(self, *, has_old_kv: bool) -> bool:
        """Begins a new epoch, which hides all stored KV from lookups.

        Returns False if engines share an epoch and umbp could not change it for all. ``has_old_kv``
        says whether vLLM's own cache may still have KV from before the reset.
        """
        epoch = None
        if self._shared_epoch is not None:
            try:
                epoch = self._shared_epoch.advance()
            except BackendError as error:
                logger.error("the store was not reset: %s", error)
                if self.model_version:  # This engine follows no file, so nothing else resets it.
                    self._invalidation.raise_epoch(None, has_old_kv=has_old_kv)
                return False
        self._invalidation.raise_epoch(None if self.model_version else epoch, has_old_kv=has_old_kv)
        return True

    def newer_epoch(self) -> int | None:
        """Returns the epoch to begin, if another engine or a command has reset the pool."""
        if self._shared_epoch is None:
            return None
        if self.model_version:
            return random_epoch() if self._read_common() != self._common_epoch else None
        epoch = self._shared_epoch.current()
        return epoch if epoch != self._driver.core.epoch else None

    def follow_others(self) -> None:
        common_epoch = self._read_common() if self.model_version else 0
        if (epoch := self.newer_epoch()) is not None:
            self._common_epoch = common_epoch
            self._invalidation.raise_epoch(epoch, has_old_kv=True)
        if isinstance(self._shared_epoch, EpochWatch):
            self._shared_epoch.log_changes()

    def _read_common(self) -> int:
        source = self._shared_epoch
        return source.common_epoch() if isinstance(source, FollowedEpoch) else 0

    def arrived(self, request_id: str) -> None:
        """Starts a read of the shared epoch file, for which a new request will wait.

        So the request also sees a reset that has waited for no engine, such as the deletion of the
        disk's folder. It waits for no late read.
        """
        if isinstance(self._shared_epoch, EpochWatch):
            self._new_read = read = self._shared_epoch.read_again()
            self._reads = {one: ids for one, ids in self._reads.items() if not one.done()}
            if not self._shared_epoch.is_late():
                self._reads.setdefault(read, set()).add(request_id)

    def await_epoch(self) -> None:
        """Waits up to ``_WAIT_S`` for new requests' read of the epoch file, and follows any reset.

        Call this before vLLM searches its own cache.
        """
        read, self._new_read = self._new_read, None
        if read in self._reads:
            wait([read], _WAIT_S)
            self.follow_others()

    def must_wait(self, request_id: str, *, can_evict: bool) -> bool:
        """Returns whether a request must wait, because another engine has reset, or may have.

        vLLM has already searched its own cache, which umbp empties after this step. If it cannot
        (``can_evict``), it follows the reset at once instead.
        """
        if self._is_reading(request_id) or self._isolate(request_id):
            return True
        has_reset = self.newer_epoch() is not None
        if has_reset and not can_evict:
            self.follow_others()
        return has_reset and can_evict

    def _is_reading(self, request_id: str) -> bool:
        """Returns whether a new request's read of the epoch file is under way, and not late."""
        watch = self._shared_epoch
        return (
            isinstance(watch, EpochWatch)
            and any(request_id in ids and not one.done() for one, ids in self._reads.items())
            and not watch.is_late()
        )

    def _isolate(self, request_id: str) -> bool:
        """Keeps the new requests from all KV if a reset may have gone unseen.

        Returns whether that has changed this request, for which vLLM must then search again.
        """
        watch, requests = self._shared_epoch, self._driver.core.requests
        if not (isinstance(watch, EpochWatch) and watch.may_miss_a_reset()):
            return False
        context = requests[request_id]
        if context.state is not RequestState.QUEUED or is_isolated(context.source):
            return False
        for one in requests.values():  # All at once, because this wait closes the queue.
            if one.state is RequestState.QUEUED:
                give_own_salt(one.source)
        return True

    def model_changed(self, change: ModelChange) -> None:
        """Moves to a random epoch that has no objects and that no other engine knows, and warns.

        Ignores a ``change`` that another rank has reported already.
        """
        if change.version <= self.model_version:
            return  # Another rank has reported it.
        self.model_version, core = change.version, self._driver.core
        if not self._common_epoch:
            self._common_epoch = self._read_common()
        has_old_kv = change.has_old_kv or core.local_cache_is_stale
        self._invalidation.raise_epoch(random_epoch(), has_old_kv=has_old_kv)
        if core.local_cache_is_stale:
            then = "call reset_prefix_cache with reset_connector=True to drop vLLM's old KV"
        else:
            then = "umbp leaves no old KV in vLLM's own prefix cache either, even without a reset"
        logger.warning(
            "%s: from now on, this engine restores no earlier KV and shares none with others; %s",
            change.reason,
            then,
        )

    def pinned_block_ids(self) -> Iterator[int]:
        for lease in self._driver.core.leases.values():
            for part in lease.parts if lease.pins_blocks else ():
                yield from part.block_ids

    def loading_request_ids(self) -> Iterator[str]:
        core = self._driver.core
        for lease in (core.parked_loads | core.loads).values():
            yield lease.request_id

    def cache_emptied(self) -> None:
        self.last_job_id = max(self._driver.core.leases, default=0)
        self._retention.note_gpu_reset()
