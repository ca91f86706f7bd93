# SPDX-License-Identifier: Apache-2.0
"""Differences between vLLM releases that matter only to tests and benchmarks."""

import functools
import importlib.metadata
import inspect
import runpy
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

from packaging.version import Version


def vllm_is_before(*release: int) -> bool:
    """Says whether the installed vLLM is older than a release, such as ``0, 35``.

    Tests skip by release, not because vLLM lacks a name. If a later vLLM renames it, they fail.
    """
    installed = Version(importlib.metadata.version("vllm")).release
    # A build from a checkout without tags is "0.1.dev12", and counts as new.
    return len(installed) > 2 and installed[:2] < release


def align_recurrent_state(cache_config: Any) -> None:
    """Makes vLLM cache recurrent state at the end of blocks. Since vLLM 0.35 it always does."""
    if hasattr(cache_config, "mamba_cache_mode"):
        cache_config.mamba_cache_mode = "align"


def hybrid_may_run_ahead() -> bool:
    """Says whether asynchronous scheduling caches the right recurrent state.

    vLLM 0.31 caches the state at the end of a prompt again one step later, when it has changed.
    """
    return not vllm_is_before(0, 32)


@functools.cache
def foreign_scheduler(own: Any) -> Any:
    """Returns a class with the code of one of vLLM's schedulers that is not derived from it."""
    from vllm.v1.core.sched.scheduler import Scheduler

    copy = runpy.run_path(inspect.getfile(own), run_name=__name__)[own.__name__]
    if own is not Scheduler:
        copy.__bases__ = (foreign_scheduler(Scheduler),)
    return copy


def recover(scheduler: Any, *, recomputes: bool) -> None:
    """Runs vLLM's own recovery after a failed step. Older releases always abort all requests."""
    from vllm.v1.fault_tolerance.engine_core_sentinel import EngineCoreSentinel

    policy = SimpleNamespace(
        engine_recovery_timeout_sec=0, request_failure_policy="recompute" if recomputes else "fail"
    )
    parallel = SimpleNamespace(fault_tolerance_config=policy, data_parallel_size=1)
    engine = mock.MagicMock(scheduler=scheduler, engine_index=0)
    EngineCoreSentinel(engine, parallel).on_fault(RuntimeError("a peer did not answer"))
    # In a pipeline, vLLM 0.35 would wait for ever for a dropped step that computes nothing.
    scheduler._idle_step = None


def supported_arguments(function: Callable[..., Any], **arguments: Any) -> dict[str, Any]:
    """Returns the arguments that a function or class of vLLM has in this release.

    Use it only for arguments that not all releases have, because it hides misspelt names.
    """
    known = _parameters(function)
    return {name: value for name, value in arguments.items() if name in known}


@functools.cache
def _parameters(function: Callable[..., Any]) -> frozenset[str]:
    return frozenset(inspect.signature(function).parameters)
