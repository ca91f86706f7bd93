# SPDX-License-Identifier: Apache-2.0
"""Loads a library and prints one line about it. ``umbp doctor`` runs this in a child process.

python -m umbp.doctor.probe torch
python -m umbp.doctor.probe backend:embedded
python -m umbp.doctor.probe rdma
python -m umbp.doctor.probe model:QUESTION.yaml
python -m umbp.doctor.probe scheduler:MODULE.CLASS
"""

import contextlib
import json
import pkgutil
import sys
from pathlib import Path
from typing import Any, Final

from umbp.backends.mori.master.rdma import usable_devices
from umbp.errors import UmbpError
from umbp.utils.text import one_line

RESULT_MARKER: Final = "umbp-probe "
"""Marks the line with the result, because libraries print lines of their own."""

RDMA: Final = "rdma"
BACKEND: Final = "backend:"
MODEL: Final = "model:"
SCHEDULER: Final = "scheduler:"

_STAND_IN_MARKER: Final = b"UMBP_HIP_HOST_DEVICES"
"""An environment variable that only the tests' stand-in for HIP reads (native/hip_host)."""


def probe(what: str) -> dict[str, Any]:
    """Returns facts about a library, RDMA, a model or a class, or ``{"problem": reason}``."""
    try:
        if what == RDMA:
            return {"devices": usable_devices()}
        if what.startswith(MODEL):
            from umbp.doctor.model_probe import answer

            return answer(Path(what.removeprefix(MODEL)))
        if what.startswith(SCHEDULER):
            return _scheduler(what.removeprefix(SCHEDULER))
        return _torch() if what == "torch" else _backend(what.removeprefix(BACKEND))
    except (ImportError, OSError, UmbpError) as error:
        return {"problem": one_line(error)}


def _torch() -> dict[str, Any]:
    import torch

    values = {
        "version": str(torch.__version__),
        "hip": getattr(torch.version, "hip", None),
        "cuda": torch.version.cuda,
        "devices": torch.cuda.device_count(),
    }
    if values["cuda"] and values["devices"]:
        # The driver may list a GPU that it cannot open.
        with contextlib.suppress(RuntimeError, torch.cuda.DeferredCudaCallError):
            gpu = torch.cuda.get_device_properties(0)
            values |= {"gpu_bytes": gpu.total_memory, "is_integrated": bool(gpu.is_integrated)}
    return values


def _scheduler(name: str) -> dict[str, Any]:
    from vllm.v1.core.sched.scheduler import Scheduler

    return {"is_foreign": not issubclass(pkgutil.resolve_name(name), Scheduler)}


def _backend(name: str) -> dict[str, Any]:
    from umbp.backends.registry import find_backend

    find_backend(name).check_available()
    if "mori" not in sys.modules:
        return {}
    from umbp.backends.mori.library import hip_device_count, runtime_directories

    libraries = [
        library
        for directory in runtime_directories()
        for library in sorted(Path(directory).glob("libamdhip64.so*"))
    ]
    return {
        "mori": str(getattr(sys.modules["mori"], "__version__", "unknown")),
        "hip_devices": hip_device_count(),
        "hip_library": str(libraries[0]) if libraries else None,
        "stand_in": any(_STAND_IN_MARKER in library.read_bytes() for library in libraries[:1]),
    }


if __name__ == "__main__":
    print(RESULT_MARKER + json.dumps(probe(sys.argv[1])), flush=True)  # noqa: T201 - its result
