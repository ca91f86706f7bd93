# SPDX-License-Identifier: Apache-2.0
"""Lets a request wait for another request's load, and then find the blocks in vLLM's own cache."""

from typing import Final

from umbp.connector.groups import GroupRules
from umbp.fsm import LeaseState, RequestContext, TransferLease

_SHARE: Final = 4
"""A request waits only if it needs at least a quarter of the other load. So a short system prompt
never makes it wait for a long conversation."""


class SharedLoads:
    """The background loads whose blocks are not in vLLM's prefix cache yet, or still arrive."""

    def __init__(self, rules: GroupRules) -> None:
        self._rules = rules
        self._copies_blocks = any(group.is_state for group in rules.groups)
        self.loads: list[TransferLease] = []
        # For each waiting request, the load that it has joined, and its own hit at that time.
        self._joined: dict[str, tuple[TransferLease, int]] = {}
        self.joins = 0

    def must_wait(self, context: RequestContext, local_tokens: int, found_tokens: int) -> bool:
        """Returns whether a request should wait instead of starting, or loading its own copy."""
        if self._copies_blocks and any(
            # vLLM copies a block in which a hit ends, before umbp can make the GPU wait for it.
            load.ranks_arriving
            and load.is_open
            and self._agree(load, context, load.begin_tokens + 1)
            for load in self.loads
        ):
            return True
        joined, tokens_then = self._joined.get(context.request_id, (None, -1))
        if joined is not None and _is_coming(joined):
            return bool(found_tokens)
        was_aborted = joined is not None and joined.source.status.name == "FINISHED_ABORTED"
        if not found_tokens or (local_tokens <= tokens_then and not was_aborted):
            return False  # After a wait that brought nothing, requests must not queue up again.
        for load in self.loads:
            if self._is_worth(load, context, local_tokens) and _is_coming(load):
                self._joined[context.request_id] = load, local_tokens
                self.joins += 1
                return True
        return False

    def forget(self, request_id: str) -> None:
        """Drops a request that no longer waits."""
        self._joined.pop(request_id, None)

    def prune(self) -> None:
        self.loads = [load for load in self.loads if load.is_open or _is_coming(load)]

    def _is_worth(self, load: TransferLease, context: RequestContext, local_tokens: int) -> bool:
        begin, end = load.begin_tokens, load.end_tokens
        # A load has windows and recurrent state only for its own end.
        needed = local_tokens + -(-(end - begin) // _SHARE) if self._rules.is_simple else end
        return (
            local_tokens < needed <= min(end, context.hit_end_tokens)
            and load.epoch == context.epoch
            and self._agree(load, context, needed)
        )

    def _agree(self, load: TransferLease, context: RequestContext, tokens: int) -> bool:
        """Returns whether two requests have the same KV for this many tokens."""
        at = (tokens - 1) // self._rules.hash_tokens
        ours, theirs = context.source.block_hashes, load.source.block_hashes
        return at < min(len(ours), len(theirs)) and ours[at] == theirs[at]


def _is_coming(load: TransferLease) -> bool:
    """Returns whether vLLM will put the blocks of a load into its prefix cache soon."""
    return (
        not load.failed
        and load.state is not LeaseState.STALLED
        and load.request is not None
        and load.request.generation == load.generation
        and load.source.status.name == "WAITING_FOR_REMOTE_KVS"
    )
