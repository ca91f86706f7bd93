# SPDX-License-Identifier: Apache-2.0
"""Spares vLLM work that changes no result, and costs more than a tiny model does.

A process that never imports vLLM stays as it is.
"""

import gc
import os
import sys
import time
from contextlib import suppress
from importlib.machinery import PathFinder

YOUNG_OBJECTS_MAX = 100_000
"""With Python's 700, a fifth of the time for importing vLLM goes to garbage collection."""

_REGISTRY = "vllm.model_executor.models.registry"
_COMMUNICATOR = "vllm.distributed.device_communicators.cpu_communicator"
_collect = gc.collect


def install():
    if _Imports not in sys.meta_path:
        sys.meta_path.insert(0, _Imports)


class _Imports:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name == "vllm.version":  # Its first import.
            gc.set_threshold(YOUNG_OBJECTS_MAX)
        if name == _COMMUNICATOR:
            _let_threads_finish_their_turn()
        if name != _REGISTRY or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_trim(registry):
            execute(registry)
            _trim(registry)

        spec.loader.exec_module = execute_and_trim
        return spec


def _trim(registry):
    if os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/kfd"):
        return  # With a GPU, this work has a purpose.
    # To leave the GPU alone, vLLM inspects a model in a new interpreter, which imports all again.
    registry._run_in_subprocess = lambda function: function()
    # Its processes spin while they wait for each other.
    os.sched_yield = lambda: time.sleep(0.0005)
    gc.collect = _collect_unless_vllm_asks


def _let_threads_finish_their_turn():
    """Halves the cost of an exchange between ranks, if they have more threads than processors."""
    for thread in os.listdir("/proc/self/task"):
        with suppress(OSError):
            os.sched_setscheduler(int(thread), os.SCHED_BATCH, os.sched_param(0))


def _collect_unless_vllm_asks(generation=2):
    """vLLM collects several times at its start and end, to measure and free a GPU's memory."""
    caller = sys._getframe(1).f_globals.get("__name__", "")
    return 0 if caller.startswith("vllm.") else _collect(generation)
