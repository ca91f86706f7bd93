# SPDX-License-Identifier: Apache-2.0
"""Simulates vLLM's prefix cache, with one request at a time.

It evicts the least recently used blocks first, and a request's last blocks before its first.
"""

import itertools
from collections import OrderedDict
from collections.abc import Hashable, Iterable, Sequence
from typing import Final, Generic, TypeVar

from umbp.retention.deferral import look_ahead
from umbp.sizing.log import Log, Progress, quiet, tracked

Key = TypeVar("Key", bound=Hashable)

_STEP_TOKENS: Final = 8192
"""vLLM's usual step."""


class PrefixCache(Generic[Key]):
    """The keys of the blocks in ``room`` blocks of the GPU KV cache."""

    def __init__(self, room: int) -> None:
        self._room = room
        self._cached: OrderedDict[Key, None] = OrderedDict()

    def hit(self, keys: Sequence[Key]) -> int:
        """Returns how many blocks at the start of a prompt are cached."""
        return leading(map(self._cached.__contains__, keys))

    def use(self, keys: Sequence[Key], other_blocks: int = 0) -> list[Key]:
        """Runs a request, and returns the keys that were evicted, in that order."""
        cached = self._cached
        for key in reversed(keys):
            if key in cached:
                cached.move_to_end(key)
            else:
                cached[key] = None
        excess = len(cached) - max(self._room - other_blocks, 0)
        evicted = list(itertools.islice(cached, max(excess, 0)))
        for key in evicted:
            del cached[key]
        return evicted


def gpu_hits(log: Log, gpu_tokens: int, progress: Progress = quiet) -> list[int]:
    """Returns, for each request, how many blocks of its prompt are in the GPU's prefix cache."""
    cache: PrefixCache[bytes] = PrefixCache(gpu_tokens // log.block_tokens)
    hits = []
    for request in tracked(log.requests, "replaying the GPU", progress):
        keys = request.keys[:]
        hits.append(cache.hit(keys[: log.reusable_blocks(request)]))
        # The last block takes room while the request runs, even if it is not full.
        cache.use(keys, other_blocks=request.kv_tokens % log.block_tokens > 0)
    return hits


def unshared_blocks(log: Log, gpu_tokens: int) -> int:
    """Returns how many blocks of the GPU have no copy in an exclusive pool.

    The pool has the others, because a few steps or one large load may soon take their memory.
    """
    lengths = sorted(request.prompt_tokens for request in log.requests) or [0]
    # The step that computes a request takes blocks as its load does.
    ahead = look_ahead(_STEP_TOKENS, lengths[len(lengths) * 9 // 10] + _STEP_TOKENS, gpu_tokens)
    return (gpu_tokens - ahead) // log.block_tokens


def leading(present: Iterable[bool]) -> int:
    return len(list(itertools.takewhile(bool, present)))
