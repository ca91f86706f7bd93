# SPDX-License-Identifier: Apache-2.0
"""vLLM's hints for a request."""

from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope


def hints(*actions):
    """Takes pairs of a type and a payload."""
    listed = [KvHintAction(str(at), kind, "1.0", one) for at, (kind, one) in enumerate(actions)]
    return KvHintsEnvelope("0.1", "message", listed)


INVALIDATE = ("cpu.invalidate", {"scope": "request"})
RETAIN = ("cpu.retain", {"lease_id": "chat", "ttl_s": 60})
OWN_INVALIDATION = hints(INVALIDATE)
