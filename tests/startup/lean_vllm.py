# SPDX-License-Identifier: Apache-2.0
"""Spares vLLM work that changes no result, and costs more than a tiny model does.

A process that imports neither vLLM nor PyTorch stays as it is.
"""

import atexit
import gc
import os
import sys
import time
from contextlib import suppress
from importlib.machinery import PathFinder

import lean_imports
import older_cpu
import older_python

YOUNG_OBJECTS_MAX = 100_000
"""With Python's 700, a fifth of the time for importing vLLM goes to garbage collection."""

_FIRST_IMPORTS = ("vllm.version", "transformers", "compressed_tensors")
_REGISTRY = "vllm.model_executor.models.registry"
_COMMUNICATOR = "vllm.distributed.device_communicators.cpu_communicator"
_collect = gc.collect


def install():
    if _Imports not in sys.meta_path:
        sys.meta_path.insert(0, _Imports)
        atexit.register(_leave_modules_in_memory)  # The first to register runs last.


class _Imports:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name in _FIRST_IMPORTS:
            gc.set_threshold(YOUNG_OBJECTS_MAX)
        if name == _COMMUNICATOR:
            _let_threads_finish_their_turn()
        if name not in _LOADERS or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        execute = spec.loader.exec_module
        spec.loader.exec_module = lambda module: _LOADERS[name](execute, module)
        return spec


def _load_registry(execute, registry):
    execute(registry)
    _trim(registry)


_LOADERS = {
    _REGISTRY: _load_registry,
    "torch.cpu": older_cpu.load_with_switch,
    "torch._library.utils": lean_imports.load_without_source_lookups,
    "transformers.utils.import_utils": lean_imports.load_with_kept_results,
    "umbp.connector.identity.files": older_python.load_with_switch,
}


def _has_gpu():
    return os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/kfd")


def _leave_modules_in_memory():
    """Python would take seconds to collect vLLM's modules. It still ends in the usual way."""
    # Tests must see a crash in the destructors of MORI or of a GPU's library.
    if "vllm" not in sys.modules or "mori" in sys.modules or _has_gpu():
        return
    gc.freeze()
    # Triton's library would list its objects as leaks. Python's own messages still appear.
    with suppress(OSError, ValueError):
        if sys.stderr is sys.__stderr__ is not None:
            sys.stderr.flush()
            sys.stderr = os.fdopen(os.dup(2), "w", buffering=1, closefd=False)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


def _trim(registry):
    if _has_gpu():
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
