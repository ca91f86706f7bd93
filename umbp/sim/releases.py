# SPDX-License-Identifier: Apache-2.0
"""Differences between vLLM releases that matter only to the simulator and to tests."""

import functools
import importlib.metadata
import inspect
from collections.abc import Callable
from typing import Any

from umbp.connector.vllm_compat import release_of


def vllm_is_before(*release: int) -> bool:
    """Says whether the installed vLLM is older than a release, such as ``0, 35``.

    Tests skip by release, not because vLLM lacks a name. If a later vLLM renames it, they fail.
    """
    installed = release_of(importlib.metadata.version("vllm"))
    return installed is not None and installed < release


def align_recurrent_state(cache_config: Any) -> None:
    """Makes vLLM cache recurrent state at the end of blocks. Since vLLM 0.35 it always does."""
    if hasattr(cache_config, "mamba_cache_mode"):
        cache_config.mamba_cache_mode = "align"


def hybrid_may_run_ahead() -> bool:
    """Says whether asynchronous scheduling caches the right recurrent state.

    vLLM 0.31 caches the state at the end of a prompt again one step later, when it has changed.
    """
    return not vllm_is_before(0, 32)


def supported_arguments(function: Callable[..., Any], **arguments: Any) -> dict[str, Any]:
    """Returns the arguments that a function or class of vLLM has in this release.

    Use it only for arguments that not all releases have, because it hides misspelt names.
    """
    known = _parameters(function)
    return {name: value for name, value in arguments.items() if name in known}


@functools.cache
def _parameters(function: Callable[..., Any]) -> frozenset[str]:
    return frozenset(inspect.signature(function).parameters)
