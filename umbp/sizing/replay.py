# SPDX-License-Identifier: Apache-2.0
"""Replays a log of requests, and finds out how many prompt tokens a pool would restore.

The simulated pool evicts like backend ``memory``, but holds no KV. The simulated prefix cache of
the GPU evicts like vLLM: the least recently used blocks first, and a request's last blocks before
its first. The simulation runs one request at a time, so the speed of the GPU does not matter.
"""

import itertools
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final

from umbp.backends.pool.arena import Arena
from umbp.backends.pool.object_index import ObjectIndex
from umbp.sizing.log import Log, Request

UNLIMITED_BYTES: Final = 1 << 62


def gpu_hits(log: Log, gpu_tokens: int) -> list[int]:
    """Returns, for each request, how many blocks of its prompt are in the GPU's prefix cache."""
    room = gpu_tokens // log.block_tokens
    cached: OrderedDict[bytes, None] = OrderedDict()
    hits = []
    for request in log.requests:
        hits.append(_leading(map(cached.__contains__, _reusable(log, request))))
        for key in request.keys[::-1]:
            cached[key] = None
            cached.move_to_end(key)
        # The last block takes room while the request runs, even if it is not full.
        has_rest = request.kv_tokens % log.block_tokens > 0
        while len(cached) > max(room - has_rest, 0):
            cached.popitem(last=False)
    return hits


def restored_tokens(log: Log, hits: Sequence[int], pool_bytes: int, block_bytes: int) -> int:
    """Returns how many tokens a pool restores. ``hits`` is the result of ``gpu_hits``."""
    pool = ObjectIndex(Arena(pool_bytes))
    blocks = 0
    for request, hit in zip(log.requests, hits, strict=True):
        wanted = _reusable(log, request)[hit:]
        found = _leading(pool.contains(wanted))
        pool.unpin(pool.pin(wanted[:found], [block_bytes] * found))
        # umbp stores only blocks that vLLM computes: first the prompt's, then the answer's.
        prompt_end = request.prompt_tokens // log.block_tokens
        for computed in (request.keys[hit + found : prompt_end], request.keys[prompt_end:]):
            pool.publish(pool.reserve(computed, block_bytes))
        blocks += found
    return blocks * log.block_tokens


def _reusable(log: Log, request: Request) -> Sequence[bytes]:
    """Returns the keys of all full blocks before the last token, which vLLM always computes."""
    return request.keys[: max(request.prompt_tokens - 1, 0) // log.block_tokens]


def _leading(present: Iterable[bool]) -> int:
    return sum(1 for _ in itertools.takewhile(bool, present))
