# SPDX-License-Identifier: Apache-2.0
"""Connects vLLM with umbp's core and backends. Python imports ``UMBPConnector`` on first use."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from umbp.connector.connector import UMBPConnector

__all__ = ["UMBPConnector"]


def __getattr__(name: str) -> Any:
    if name in __all__:
        from umbp.connector.plugin import log_with_vllm
        from umbp.connector.vllm_compat import check_release
        from umbp.connector.vllm_compat.engine import refuse_unknown_release

        log_with_vllm()
        refuse_unknown_release()
        check_release()
        from umbp.connector.connector import UMBPConnector

        return UMBPConnector
    if name == "UMBPStoreConnector":  # Without the plugin, nothing else names the fix.
        from umbp.connector.vllm_compat.listed import NOT_OURS
        from umbp.errors import ConfigError

        raise ConfigError(NOT_OURS)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
