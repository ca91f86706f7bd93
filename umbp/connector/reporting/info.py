# SPDX-License-Identifier: Apache-2.0
"""What an engine says of itself in the labels of its metrics."""

from typing import Final, NamedTuple

INFO: Final = "vllm:umbp_engine_info"
INFO_HELP: Final = "What the engine runs. The value is when it has started, in seconds since 1970."
ENGINE_COUNT: Final = "engines"
"""The label of ``INFO`` that the API server adds: every engine's number is below it."""

POOL_INFO: Final = "vllm:kv_offload_config_info"
POOL_TOKENS: Final = "cpu_kv_cache_size_tokens"
"""The series and the label of vLLM's own connector, from which llm-d's router sizes its index."""


class EngineInfo(NamedTuple):
    """The labels of ``INFO`` that an engine reports. All are empty for a release that lacks it.

    Attributes:
        namespace: Its first twelve digits, as in the startup log line.
        ranks: How many the engine has.
        lower_tier: "none", "disk", or "store" and a digest of its URL.
    """

    version: str = ""
    namespace: str = ""
    ranks: str = ""
    lower_tier: str = ""
