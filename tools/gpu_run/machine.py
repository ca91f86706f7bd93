# SPDX-License-Identifier: Apache-2.0
"""Finds out what the machine has. Other processes ask the GPU, so that this one never holds it."""

import contextlib
import importlib.metadata
import importlib.util
import json
import math
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs

from benchmarks.common.measure import origin
from gpu_run import ROOT, CannotRun
from gpu_run.environment import in_front
from umbp.machine import huge_pages
from umbp.machine.limits import memory_limits

GIB: Final = 1 << 30

_PACKAGES: Final = ("vllm", "torch", "triton", "flashinfer-python", "amd-mori", "lmcache")
_ASK_TORCH: Final = """
import json, torch
if not torch.cuda.is_available():
    raise SystemExit(f"PyTorch {torch.__version__} sees none")
names = [torch.cuda.get_device_name(at) for at in range(torch.cuda.device_count())]
runtime = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
print(json.dumps([names, runtime, *torch.cuda.mem_get_info(0)]))
"""
_ASK_MORI: Final = """
from umbp.backends.mori.library import hip_device_count, load_mori
load_mori()
if not hip_device_count():
    raise SystemExit("its HIP runtime sees no GPU")
"""
_ON_A_CPU: Final = {
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # The worker then needs no process of its own.
}
"""With these and ``tests/startup``, a tiny engine starts much sooner."""
_PATIENCE_S: Final = 300


@attrs.frozen(kw_only=True)
class Machine:
    """What steps can use.

    Attributes:
        gpu_bytes: Free memory of the first GPU. ``host_bytes`` and ``disk_bytes`` are free, too.
        huge_bytes: Reserved huge pages that a pool can get. They are no part of ``host_bytes``.
        lacks: Why the machine does not have "pytest", "MORI", "FlashInfer" or "LMCache".
    """

    cores: int
    host_bytes: float
    disk_bytes: float
    gpus: tuple[str, ...] = ()
    runtime: str = ""
    gpu_bytes: float = 0
    gpu_total_bytes: float = 0
    huge_bytes: int = 0
    lacks: Mapping[str, str] = attrs.field(factory=dict)

    @property
    def device(self) -> str:
        """Its name for PyTorch and for the benchmark."""
        return "cuda" if self.gpus else "cpu"

    @property
    def has_cuda(self) -> bool:
        """Whether the GPUs are NVIDIA's."""
        return self.runtime.startswith("CUDA")

    @property
    def has_rocm(self) -> bool:
        """Whether the GPUs are AMD's."""
        return self.runtime.startswith("ROCm")

    def shortage(self, gpu_bytes: float, host_bytes: float, disk_bytes: float = 0) -> str:
        """Says what is too small for a step. Empty if it fits."""
        for what, needed, free in (
            ("GPU memory", gpu_bytes if self.gpus else 0, self.gpu_bytes),
            ("host memory", host_bytes, self.host_bytes),
            ("space for temporary files", disk_bytes, self.disk_bytes),
        ):
            if needed > free:
                return (
                    f"needs {math.ceil(needed / GIB)} GiB of {what}, and {free // GIB:g} are free"
                )
        return ""

    def hardware(self) -> str:
        """Describes the GPUs and the processor."""
        gpus = [f"{self.gpus.count(name)} x {name}" for name in dict.fromkeys(self.gpus)]
        size = f" ({self.gpu_total_bytes / GIB:.0f} GiB, {self.runtime})" if gpus else "no GPU"
        processor = origin((), ())["machine"]["processor"] or platform.machine()
        return f"{', '.join(gpus)}{size}; {self.cores} cores of {processor}"


def versions() -> str:
    """Names the versions of Python and of the packages that matter."""
    found = [f"Python {platform.python_version()}"]
    for package in _PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found.append(f"{package} {importlib.metadata.version(package)}")
    return ", ".join(found)


def _ask(command: list[str], variables: Mapping[str, str]) -> tuple[str, str]:
    """Returns the last line that a command prints, and why it has failed, if it has."""
    try:
        asked = subprocess.run(
            command, env=variables, capture_output=True, text=True, timeout=_PATIENCE_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return "", " ".join(str(error).split())
    output, problem = (text.strip().rpartition("\n")[2] for text in (asked.stdout, asked.stderr))
    return output, (problem or f"exit status {asked.returncode}") if asked.returncode else ""


def _why_no_mori(runtime: str, variables: dict[str, str]) -> str:
    problem = ""
    if runtime.startswith("CUDA"):
        # As tests/gpu/run.sh does. The benchmark needs it, too, and tests must not race to build.
        native = ROOT / "native/hip_cuda"
        _, problem = _ask(["make", "-s", "-C", str(native), "OUT=build"], variables)
        in_front(variables, "LD_LIBRARY_PATH", native / "build")
    problem = problem or _ask([sys.executable, "-c", _ASK_MORI], variables)[1]
    return problem and f"MORI does not load: {problem}"


def _huge_bytes(root: Path = Path("/")) -> int:
    """Returns 0 if a container or a binding to NUMA nodes allows only some of the free pages."""
    free = max(huge_pages.free_huge_pages(None, root), 0)
    return 0 if huge_pages.shortage(free, root) else free * huge_pages.PAGE_BYTES


def examine(variables: dict[str, str], *, on_cpu: bool) -> Machine:
    """Returns the machine, and adds what it needs to the variables of the steps."""
    lacks = {
        name: f"{name} is not installed"
        for name in ("MORI", "FlashInfer", "LMCache")
        if importlib.util.find_spec(name.lower()) is None
    }
    if missing := [one for one in ("pytest", "hypothesis") if not importlib.util.find_spec(one)]:
        lacks["pytest"] = f"tests need `pip install {' '.join(missing)}`"
    limits = memory_limits()
    machine = Machine(
        cores=len(os.sched_getaffinity(0)),
        host_bytes=limits.available_bytes if limits else math.inf,
        disk_bytes=shutil.disk_usage(tempfile.gettempdir()).free,
        huge_bytes=_huge_bytes(),
        lacks=lacks,
    )
    if on_cpu:
        in_front(variables, "PYTHONPATH", ROOT / "tests/startup")
        variables |= _ON_A_CPU
        return machine
    answer, problem = _ask([sys.executable, "-c", _ASK_TORCH], variables)
    if problem:
        raise CannotRun(f"there is no GPU that works: {problem}; check the driver and PyTorch")
    gpus, runtime, free, total = json.loads(answer)
    if "MORI" not in lacks and (problem := _why_no_mori(runtime, variables)):
        lacks["MORI"] = problem
    if "FlashInfer" in lacks:
        variables["VLLM_USE_FLASHINFER_SAMPLER"] = "0"
    return attrs.evolve(
        machine, gpus=tuple(gpus), runtime=runtime, gpu_bytes=free, gpu_total_bytes=total
    )
