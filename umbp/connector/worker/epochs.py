# SPDX-License-Identifier: Apache-2.0
"""Follows the resets of the cache in a worker. Each reset begins an epoch, with other keys."""

import logging
from concurrent.futures import wait

import attrs

from umbp.backends.base import EpochSource, WorkerPool
from umbp.backends.own_epoch import OwnEpoch
from umbp.backends.shared_epoch import EpochStart, FollowsEpochs
from umbp.connector.identity.epoch_watch import LATE_S, EpochWatch
from umbp.connector.metadata import StepMetadata
from umbp.errors import BackendError

logger = logging.getLogger(__name__)


@attrs.define(eq=False)
class WorkerEpochs:
    """Knows the present epoch, and tells the pool when one begins or ends.

    Attributes:
        current: The epoch of the last step. None before the first.
        follows_shared: Whether another engine's reset ends ``current``.
    """

    _pool: WorkerPool
    _namespace: bytes
    _shared: EpochSource | None
    _host_count: int
    current: int | None = attrs.field(default=None, init=False)
    follows_shared: bool = attrs.field(default=True, init=False)

    def __attrs_post_init__(self) -> None:
        if isinstance(self._shared, OwnEpoch):
            self._shared = None  # Only the scheduler's steps tell this epoch.

    def enter(self, metadata: StepMetadata) -> None:
        """Switches to a step's epoch, and lets the pool free the objects of the previous epoch.

        With a shared epoch, may first wait a bounded time for a new read of the epoch file, and
        tells a pool that follows epochs of the new one.
        """
        epoch, shared = metadata.epoch, self._shared
        # After a change of the model, the epoch is this engine's own, and ends no other.
        if shared and not metadata.model_version:
            if isinstance(shared, EpochWatch) and shared.current() != epoch:
                # The scheduler has read the file later than this worker.
                wait([shared.read_again()], 0 if shared.is_late() else LATE_S)
            if isinstance(self._pool, FollowsEpochs):
                is_reset = self.current is not None or metadata.empties_disk
                self._pool.enter_epoch(EpochStart(self._namespace, epoch, is_reset))
            if isinstance(self._pool, FollowsEpochs) or self._host_count > 1:
                # Epochs are random, so only the scheduler's own file has this one.
                self.follows_shared = shared.current() == epoch
        if self.current is not None:
            self.drop(self.current)
        self.current = epoch

    def is_present(self, epoch: int) -> bool:
        """Returns whether no reset has ended ``epoch``."""
        if self._shared is not None and self.follows_shared and self._shared.current() != epoch:
            # Another engine has reset the cache, and the scheduler's side does not know yet.
            return False
        return epoch == self.current

    def drop(self, epoch: int) -> None:
        """Lets the pool free the objects of an epoch, unless other engines still use it."""
        if self._shared is not None and self._shared.current() == epoch:
            return  # Other engines still use it.
        try:
            self._pool.drop_epoch(epoch)
        except BackendError as error:
            logger.warning("objects from before the reset stay until they are evicted: %s", error)
