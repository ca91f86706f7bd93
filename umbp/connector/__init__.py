# SPDX-License-Identifier: Apache-2.0
"""Connects vLLM with umbp's core and backends. Python imports ``UMBPConnector`` on first use."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from umbp.connector.connector import UMBPConnector, UMBPStoreConnector

__all__ = ["UMBPConnector", "UMBPStoreConnector"]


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
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
