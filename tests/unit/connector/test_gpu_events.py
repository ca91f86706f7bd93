# SPDX-License-Identifier: Apache-2.0
"""What umbp remembers of the KV events of vLLM's real block pool."""

from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request

from umbp.connector.reporting.gpu_events import GpuEvents


def cache(pool, tokens, **fields):
    """Caches a prompt in blocks of two tokens. Returns its hashes, its blocks and vLLM's event."""
    hasher = get_request_block_hasher(2, sha256)
    request = Request("a", list(tokens), SamplingParams(), None, block_hasher=hasher)
    blocks = pool.get_new_blocks(len(tokens) // 2)
    pool.cache_full_blocks(request, blocks, 0, len(blocks), 2, 1, **fields)
    return request.block_hashes, blocks, pool.take_events()[-1]


def open_pool(blocks):
    init_none_hash(sha256)
    pool = BlockPool(blocks, True, 2, enable_kv_cache_events=True)
    return pool, GpuEvents(pool)


def test_any_blocks_of_a_long_prompt_get_their_tokens_and_parents():
    pool, gpu = open_pool(80)
    hashes, _, theirs = cache(pool, range(140))
    gpu.note(theirs)
    events = gpu.events(1, [hashes[0], *hashes[30:34], hashes[36]])
    names = [None, *theirs.block_hashes]
    assert [(one.parent_block_hash, one.block_hashes, one.token_ids) for one in events] == [
        (names[begin], names[begin + 1 : end + 1], list(range(2 * begin, 2 * end)))
        for begin, end in ((0, 1), (30, 32), (32, 34), (36, 37))
    ]


def test_a_hash_is_known_while_one_of_its_two_blocks_is_cached():
    pool, gpu = open_pool(8)
    (twice,), _, event = cache(pool, [0, 0])
    gpu.note(event)
    seen = []
    for token in range(40):
        hashes, blocks, event = cache(pool, [token, token])
        gpu.note(event)
        pool.free_blocks(blocks)
        seen += hashes
    assert gpu.knows(1, twice)
    assert not gpu.knows(1, seen[1])


def test_a_block_that_has_lost_its_hash_is_known_until_its_store_has_ended():
    pool, _ = open_pool(8)
    (stored,), blocks, event = cache(pool, [99, 99])
    moving = [(1, stored)]
    gpu = GpuEvents(pool, lambda: moving)
    gpu.note(event)
    pool.evict_blocks({blocks[0].block_id})
    for is_known in (True, False):
        for token in range(40):
            _, blocks, event = cache(pool, [token, token])
            gpu.note(event)
            pool.free_blocks(blocks)
        assert gpu.knows(1, stored) == is_known
        moving.clear()


def test_an_event_that_skips_blocks_does_not_tell_their_tokens():
    pool, gpu = open_pool(8)
    hashes, _, event = cache(pool, range(4), block_mask=[False, True])
    gpu.note(event)
    assert not gpu.knows(1, hashes[1])
