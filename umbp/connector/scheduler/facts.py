# SPDX-License-Identifier: Apache-2.0
"""Stateless functions that find the facts from which the core decides a request's admission."""

from collections.abc import Sequence
from typing import Final

from umbp.connector.kv.groups import GroupRules
from umbp.connector.kv.hits import NULL_BLOCK_ID, Group
from umbp.connector.scheduler.request_limits import load_limit
from umbp.connector.scheduler.views import BlockPool, BlockTable, Request
from umbp.connector.vllm_compat import may_read_external_kv
from umbp.fsm import Core, RequestContext, TransferLease
from umbp.fsm.waits import is_coming

_SHARE: Final = 4
"""A request waits for another's load only if it needs at least ``1 / _SHARE`` of the load's tokens.
So a common system prompt of 500 tokens makes no request wait for a load of 8,000."""


def missing_blocks(rules: GroupRules, request: Request, table: BlockTable | None = None) -> int:
    """Returns how many blocks beyond ``table``, at most, a request needs before it can start."""
    tokens = request.num_tokens + 1
    blocks = 0
    for group in rules.groups:
        ids = table[group.index] if table is not None else ()
        # In a group with recurrent state, all blocks but the last are null blocks.
        wanted = 1 if group.is_state and not ids else -(-tokens // group.block_tokens)
        missing = wanted - len(ids)
        if group.max_blocks is not None:
            # vLLM frees blocks that have left a sliding window before it takes new ones.
            taken = len(ids) - ids.count(NULL_BLOCK_ID)
            missing = min(missing, group.max_blocks - taken)
        blocks += max(0, missing) + group.start_blocks
    return blocks


def needed_blocks(
    rules: GroupRules, pool: BlockPool, request: Request, local_tokens: int, whole_tokens: int
) -> int:
    """Returns how many free blocks a request needs to start, given its hit in vLLM's cache.

    Unlike ``missing_blocks``, leaves out the hit's blocks that other requests or transfers already
    use. The hit has ``local_tokens`` of full attention, and ``whole_tokens`` of all groups.
    """
    blocks = 0
    for group in rules.groups:
        wanted = 1
        if not group.is_state:
            size = group.block_tokens
            # Blocks before a window are null blocks.
            first = (
                0 if group.needs_all_blocks else max(0, local_tokens - group.reach_tokens) // size
            )
            end = (local_tokens if group.needs_all_blocks else whole_tokens) // size
            step = size // rules.hash_tokens
            hashes = request.block_hashes[(first + 1) * step - 1 : end * step : step]
            wanted = -(-(request.num_tokens + 1) // size) - first - _in_use(pool, group, hashes)
        blocks += min(wanted, group.max_blocks or wanted) + group.start_blocks
    return blocks


def _in_use(pool: BlockPool, group: Group, hashes: Sequence[bytes]) -> int:
    """Returns how many of these hashes vLLM caches in a block that has a reference."""
    count = 0
    for block_hash in hashes:
        cached = pool.get_cached_block(block_hash, [group.index])
        count += bool(cached and cached[0].ref_cnt)
    return count


def hits_open_load(core: Core, rules: GroupRules, request: Request, local_tokens: int) -> bool:
    """Returns whether a request could read blocks in vLLM's cache before a load has filled them.

    If a synchronous load fails, vLLM lets only one request compute its blocks again. With recurrent
    state, vLLM copies the block in which a hit ends, before umbp can make the GPU wait for it.
    """
    for load in core.loads.values():
        if not load.may_be_read_early:
            continue
        is_exposed = load.begin_tokens < local_tokens if load.synchronous else rules.has_state
        if is_exposed and _agree(rules, load, request, load.begin_tokens + 1):
            return True
    return False


def shared_load(
    core: Core, rules: GroupRules, context: RequestContext, local_tokens: int, *, reuses: bool
) -> int:
    """Returns the job id of another request's load that this request should wait for, or 0.

    Such a load brings the next part of this request's hit into vLLM's cache. With windows or state,
    the request must share the whole load, unless it ``reuses`` attention blocks without them.
    """
    for load in core.parked_loads.values():
        begin, end = load.begin_tokens, load.end_tokens
        # A load has windows and recurrent state only for its own end.
        needed = local_tokens + -(-(end - begin) // _SHARE) if rules.is_simple or reuses else end
        if (
            local_tokens < needed <= min(end, context.hit_end_tokens)
            and load.epoch == context.epoch
            and _agree(rules, load, context.source, needed)
            and is_coming(load)
            and _reads_enough(rules, load, context.hit_end_tokens)
        ):
            return load.job_id
    return 0


def _reads_enough(rules: GroupRules, load: TransferLease, hit_end_tokens: int) -> bool:
    """Returns whether a hit that ends at ``hit_end_tokens`` uses enough of a load to wait for it.

    With full attention, that is always so. Otherwise, the hit uses only the part of the load that
    is in the hit's window, and this part must be at least ``1 / _SHARE``.
    """
    if any(group.needs_all_blocks for group in rules.groups):
        return True
    reach = max(1 if group.is_state else group.reach_tokens for group in rules.groups)
    loaded = min(reach, load.end_tokens - load.begin_tokens)
    return (load.end_tokens + reach - hit_end_tokens) * _SHARE >= loaded


def is_gone(load: TransferLease | None) -> bool:
    """Returns whether a load has succeeded, and its request has given the blocks back since."""
    if load is None or load.failed or load.request is None:
        return False
    # After a preemption, the request may already have other blocks.
    return not load.request.is_admitted or load.request.generation != load.generation


def is_loading(request: Request) -> bool:
    """Returns whether vLLM has parked a request for a load of any connector."""
    return request.status.name == "WAITING_FOR_REMOTE_KVS"


def _agree(rules: GroupRules, load: TransferLease, request: Request, tokens: int) -> bool:
    """Returns whether a request and the request of a load have the same first ``tokens`` tokens.

    Compares the hash of the hash block that contains the last of these tokens.
    """
    at = (tokens - 1) // rules.hash_tokens
    ours, theirs = request.block_hashes, load.source.block_hashes
    return at < min(len(ours), len(theirs)) and ours[at] == theirs[at]


def limits_loads(request: Request) -> bool:
    """Returns whether a request has ``max_load_tokens``, or may not read external KV at all.

    The misses of such a request say nothing about the pool.
    """
    return load_limit(request) is not None or not may_read_external_kv(request)
