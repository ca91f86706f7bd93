# SPDX-License-Identifier: Apache-2.0
"""Says how much of a request's KV umbp may load and store, by the options and the request."""

from collections.abc import Callable
from typing import Final

import attrs

from umbp.connector.kv.groups import GroupRules
from umbp.connector.reporting.miss_cause import MissCause
from umbp.connector.scheduler import request_limits
from umbp.connector.scheduler.hints import invalidates_itself
from umbp.connector.scheduler.reusable import ReusableKv
from umbp.connector.scheduler.views import Request
from umbp.connector.vllm_compat import may_read_external_kv
from umbp.connector.vllm_compat.scheduler import is_isolated

# Before Python 3.12, access to the members of an enum is slow.
_GPU_HIT: Final = MissCause.GPU_HIT


@attrs.frozen(kw_only=True)
class AdmissionOptions:
    """The options that limit what a request loads and stores. See ``ConnectorOptions``."""

    load_async: bool = True
    lookup_async: bool = False
    lost_prefix_wait_percent: int = 0
    store: bool = True
    save_decode_cache: bool = True
    stores_decode_kv: Callable[[], bool] | None = None  # None: all decode KV is stored.
    # False if umbp cannot make a request start again, as it must after a load for another adapter.
    loads_adapters: bool = True
    # For a state inside an attention block, umbp stores this whole block, with its later tokens.
    copied_tokens: int = 1
    reusable: ReusableKv = attrs.Factory(ReusableKv)

    def why_no_load(self, request: Request) -> MissCause | None:
        """Returns why a request may load nothing at all, or None if it may load."""
        if not self.loads_adapters and request.lora_request is not None:
            return MissCause.FOREIGN_SCHEDULER_LORA
        if not may_read_external_kv(request):
            return MissCause.SKIPS_PREFIX_CACHE
        return None if self.reusable.end_tokens(request) > 0 else MissCause.NOT_REUSABLE

    def load_limit(
        self, rules: GroupRules, request: Request, local_tokens: int
    ) -> tuple[int, MissCause]:
        """Returns the token at which a request's hit must end, and which rule sets this limit.

        The rule is the cause of the miss if the limit leaves nothing to load.
        """
        limit, cause = rules.hit_limit(request.num_tokens, len(request.block_hashes)), _GPU_HIT
        if (reusable := self.reusable.end_tokens(request)) < limit:
            limit, cause = reusable, MissCause.NOT_REUSABLE
        allowed = request_limits.load_limit(request)
        if allowed is not None and local_tokens + allowed < limit:
            limit, cause = local_tokens + allowed, MissCause.MAX_LOAD_TOKENS
        return limit, cause

    def store_end(self, request: Request) -> int:
        """Returns how many first tokens of a request umbp may store. 0 if it stores nothing."""
        if not self.store or is_isolated(request) or invalidates_itself(request):
            return 0
        end = request.num_prompt_tokens
        if self.save_decode_cache:
            # After a preemption, the output so far has been needed again, and may be once more.
            is_kept = self.stores_decode_kv is None or self.stores_decode_kv()
            end = end + request.max_tokens if is_kept else request.num_tokens
        limit = request_limits.store_limit(request)
        if limit is not None and limit < request.num_prompt_tokens + request.max_tokens:
            end = min(end, limit - limit % self.copied_tokens)
        return min(end, self.reusable.end_tokens(request))
