# SPDX-License-Identifier: Apache-2.0
"""If block hashes cover tokens that a drafter reads ahead, umbp's events say what vLLM's say."""

from typing import Any

import msgspec
import pytest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request

from lab.releases import vllm_is_before
from umbp.connector.metadata import WorkerMetadata
from umbp.connector.reporting.kv_events import EventGroup, KVEvents
from umbp.fsm import LeaseKind, LeasePart, RequestContext, TransferLease

from .bench import Bench
from .fakes import UNIT_TOKENS

BLOCKS = 3

pytestmark = pytest.mark.skipif(
    vllm_is_before(0, 34), reason="vLLM before 0.34 has no such hashes beside a connector"
)


def picture(offset: int) -> MultiModalFeatureSpec:
    position = PlaceholderRange(offset=offset, length=2)
    return MultiModalFeatureSpec(
        data=None, modality="image", identifier=f"image-{offset}", mm_position=position
    )


@pytest.mark.parametrize("lookahead", [0, 1, 3])
def test_events_of_both_tiers_agree(lookahead: int) -> None:
    hash_function = get_hash_fn_by_name("sha256")
    init_none_hash(hash_function)
    hasher = get_request_block_hasher(UNIT_TOKENS, hash_function, lookahead)
    request = Request(
        request_id="a",
        prompt_token_ids=list(range(BLOCKS * UNIT_TOKENS + 5)),
        sampling_params=SamplingParams(max_tokens=1),
        pooling_params=None,
        cache_salt="salt",
        # The second one lies in the third block, and hashes of the second block may cover it.
        mm_features=[picture(4), picture(2 * UNIT_TOKENS), picture(BLOCKS * UNIT_TOKENS + 2)],
        block_hasher=hasher,
    )
    pool = BlockPool(
        BLOCKS + 1,
        True,
        UNIT_TOKENS,
        enable_kv_cache_events=True,
        num_hash_lookahead_tokens=lookahead,
    )
    pool.cache_full_blocks(request, pool.get_new_blocks(BLOCKS), 0, BLOCKS, UNIT_TOKENS, 0)
    (theirs,) = pool.take_events()

    group = EventGroup(UNIT_TOKENS, "full_attention", None)
    events = KVEvents(Bench().core, {0: group}, pool=pool)
    part = LeasePart(0, list(request.block_hashes[:BLOCKS]), [1, 2, 3])
    end = BLOCKS * UNIT_TOKENS
    context = RequestContext("a", request, 1, 0)
    lease = TransferLease(9, context, 1, LeaseKind.STORE, 0, (part,), BLOCKS, 0, end, 0)
    events.follow(WorkerMetadata([]), [lease])
    (ours,) = events.take()

    assert _fields(ours) == _fields(theirs)
    if lookahead:
        assert ours.lookahead_token_ids[0] == list(range(16, 16 + lookahead))


def _fields(event: Any) -> dict[str, Any]:
    """Returns an event without its medium, and without what vLLM adds when it publishes it."""
    left_out = ("medium", "kv_cache_spec_kind", "kv_cache_spec_sliding_window")
    fields = msgspec.structs.asdict(event)
    return {name: value for name, value in fields.items() if name not in left_out}
