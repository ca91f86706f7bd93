# SPDX-License-Identifier: Apache-2.0
"""Lists the connectors of a ``--kv-transfer-config``, without importing any of them."""

from typing import Any, Final, NamedTuple

from umbp.connector.vllm_compat.patching import calling_owner

CONNECTOR: Final = "UMBPConnector"
STORE_CONNECTOR: Final = "UMBPStoreConnector"
"""vLLM's own connector for MORI, since vLLM 0.34. Users mistake it for umbp's."""

NOT_OURS: Final = (
    f"kv_connector {STORE_CONNECTOR} is the name of vLLM's own connector; for umbp, set "
    f'"kv_connector": "{CONNECTOR}"'
)


class Listed(NamedTuple):
    """One connector. ``depth`` counts the ``MultiConnector`` objects around it."""

    name: str
    is_ours: bool
    options: dict[str, Any]
    depth: int
    role: str | None = None
    module: str | None = None


def listed_connectors(transfer: object, depth: int = 0) -> list[Listed]:
    """Returns the connectors of a configuration, with each ``MultiConnector`` unpacked.

    ``transfer`` is a ``KVTransferConfig``, its fields as a dictionary, or None.
    """
    given = transfer if isinstance(transfer, dict) else getattr(transfer, "__dict__", {})
    name, extra = given.get("kv_connector"), given.get("kv_connector_extra_config") or {}
    if name is None:
        return []
    if name == "MultiConnector":
        children = extra.get("connectors") or ()
        return [one for child in children for one in listed_connectors(child, depth + 1)]
    module = given.get("kv_connector_module_path")
    return [Listed(name, name == CONNECTOR, extra, depth, given.get("kv_role"), module)]


def engine_config(vllm_config: Any) -> Any:
    """Returns the engine's configuration, of which a ``MultiConnector`` gives its parts a copy.

    Call this only while vLLM starts the scheduler or the worker.
    """
    from vllm.config import get_current_vllm_config_or_none

    of_scheduler = getattr(calling_owner("update_from_output"), "vllm_config", None)
    return of_scheduler or get_current_vllm_config_or_none() or vllm_config


def has_other_connector(vllm_config: Any) -> bool:
    """Returns whether the engine that vLLM is starting has more than one connector."""
    return len(listed_connectors(engine_config(vllm_config).kv_transfer_config)) > 1
