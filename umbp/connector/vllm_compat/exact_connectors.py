# SPDX-License-Identifier: Apache-2.0
"""Says which connectors bring the very KV that this engine would compute.

Any other may bring KV that is made up, compressed with loss, or from other weights.
"""

from typing import Any, Final

VOUCH: Final = "canonical_kv"
"""The option of another connector with which an operator says that it is exact. vLLM's name."""

_OF_VLLM: Final = "vllm.distributed.kv_transfer.kv_connector.v1."
_EXACT: Final = frozenset(
    {
        # These copy the blocks that a running engine has computed for this very request.
        *("MoRIIOConnector", "NixlPullConnector", "NixlPushConnector"),
        *("MooncakeConnector", "MooncakePullConnector"),
        # These bring back the engine's own blocks, or what the connectors inside them bring.
        *("MultiConnector", "OffloadingConnector", "SimpleCPUOffloadConnector"),
    }
)
_OWN_MEMORY: Final = "CPUOffloadingSpec"
"""The ``spec_name`` of an ``OffloadingConnector`` whose KV ends with its engine."""


def is_exact(connector: Any) -> bool:
    """Returns whether umbp knows that a connector is exact, or its operator has said so.

    Only the class itself counts, because a subclass or a class with the same name may do anything.
    """
    transfer = getattr(connector, "_kv_transfer_config", None)
    options = getattr(transfer, "kv_connector_extra_config", None) or {}
    if options.get(VOUCH) is True:
        return True
    kind = type(connector)
    is_known = kind.__module__.startswith(_OF_VLLM) and kind.__qualname__ in _EXACT
    return is_known and options.get("spec_name", _OWN_MEMORY) == _OWN_MEMORY
