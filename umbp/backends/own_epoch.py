# SPDX-License-Identifier: Apache-2.0
"""The epoch of an engine whose pool has other engines, but no epoch file that they all follow."""

import abc
import logging
import secrets
from typing import Any, Protocol, runtime_checkable

from umbp.backends.base import EpochSource

logger = logging.getLogger(__name__)


class OwnEpoch(EpochSource):
    """Starts in an epoch that equal engines share, and moves to a random one at each reset.

    Any epoch that another engine could know may have KV from before the reset. Only the scheduler
    uses this source, because no other process learns of its resets.
    """

    def __init__(self) -> None:
        self._epoch: int | None = None
        self._was_reset = False

    def current(self) -> int:
        if self._epoch is None:
            self._epoch = self._first_epoch()
        return self._epoch

    def advance(self) -> int:
        self._epoch = random_epoch()
        if not self._was_reset:
            self._was_reset = True
            logger.warning("after a reset, this engine shares no KV with others until its restart")
        self._record_reset()
        return self._epoch

    def _first_epoch(self) -> int:
        return 0

    def _record_reset(self) -> None:
        """Keeps engines that start later from the present KV, or raises ``BackendError``."""


@runtime_checkable
class RecordsResets(Protocol):
    """A backend without ``open_epoch`` whose resets outlast a restart."""

    @classmethod
    def record_resets(cls, options: Any, namespace: bytes) -> OwnEpoch | None:
        """Returns the source of an engine's epochs, if its options need one. Does not block."""


class FollowedEpoch(EpochSource):
    """An ``EpochSource`` for which the resets of other processes wait."""

    @abc.abstractmethod
    def follow(self, *, keeps_kv: bool) -> None:
        """The scheduler calls this once. With ``keeps_kv``, it cannot always empty vLLM's cache."""

    @abc.abstractmethod
    def common_epoch(self) -> int:
        """Returns the epoch that only a reset of all namespaces ends. Does not block."""

    @abc.abstractmethod
    def close(self) -> None:
        """Ends the following, so that no reset waits for this engine."""


def random_epoch() -> int:
    """Returns an epoch that has no objects. It has 52 bits, so that a metric shows it exactly."""
    return secrets.randbits(52)
