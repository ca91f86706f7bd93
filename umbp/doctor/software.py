# SPDX-License-Identifier: Apache-2.0
"""Checks of Python, vLLM, PyTorch and the backend's libraries."""

from typing import Final

from umbp.connector import vllm_compat
from umbp.connector.vllm_compat.release import INSTALL, allows_any_release
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.doctor.probe import BACKEND
from umbp.machine.finding import Finding, fail, ok, skip, warn
from umbp.machine.pci import gpus_on_bus

PYTHON_FIRST: Final = (3, 10)
PYTHON_LAST: Final = (3, 14)
_VLLM_PYTHON: Final = (3, 11)
"""vLLM 0.32 and later need this Python or a newer one."""


def python(host: Host, _: EnginePlan) -> Finding:
    """Checks that umbp supports this Python."""
    here = _dotted(host.python)
    if host.python < PYTHON_FIRST:
        return fail(here, f"use Python {_dotted(PYTHON_FIRST)} or later")
    if host.python > PYTHON_LAST:
        return warn(
            f"{here}, which umbp has not been tested with",
            f"use Python {_dotted(PYTHON_FIRST)} to {_dotted(PYTHON_LAST)}",
        )
    return ok(here)


def vllm(host: Host, _: EnginePlan) -> Finding:
    """Checks that vLLM is installed and that umbp supports its version."""
    wanted = f"vLLM {vllm_compat.SUPPORTED}"
    found = host.version_of(*vllm_compat.VLLM_DISTRIBUTIONS)
    if found is None:
        return fail("is not installed", f"install {wanted} {_where_to_install(host)}")
    problem = vllm_compat.why_unsupported(found[1])
    if problem is not None:
        level = warn if allows_any_release(host.environment) else fail
        return level(problem, f"install {wanted}: {INSTALL}")
    here = " ".join(found)
    if not vllm_compat.is_released(found[1]):
        return warn(f"{here} is not a release", f"use {wanted}")
    return ok(here)


def _where_to_install(host: Host) -> str:
    """Says which environment can have vLLM, whose releases each take only some Pythons."""
    here = _dotted(host.python)
    if host.python > PYTHON_LAST:
        return f"and umbp with Python {_dotted(PYTHON_LAST)}: that vLLM has no build for {here}"
    if host.python < _VLLM_PYTHON:
        newest = _dotted(vllm_compat.OLDEST)
        return f"in this environment: the newest vLLM for Python {here} is {newest}"
    return f"in this environment: Python {here}"


def gpus(host: Host, plan: EnginePlan) -> Finding:
    """Checks that PyTorch loads, and sees a GPU for every rank."""
    probed = host.probe("torch")
    if probed.problem:
        return fail(probed.problem, "reinstall PyTorch in the version that vLLM requires")
    values = probed.values
    kind = "ROCm" if values["hip"] else "CUDA" if values["cuda"] else "CPU"
    count, there = int(values["devices"]), len(gpu_nodes(host))
    what = f"{values['version']} for {kind}, sees {count} GPUs"
    if count == 0 and there:
        return warn(
            f"{what}, and this machine has {there}",
            "install a PyTorch for this GPU, and check its driver and HIP_VISIBLE_DEVICES or "
            "CUDA_VISIBLE_DEVICES",
        )
    # Ray may place the ranks on other hosts.
    if (
        0 < count < plan.local_ranks
        and plan.file.flags.get("distributed-executor-backend") != "ray"
    ):
        kind = "tensor parallelism" if plan.rank_count == plan.ranks else "the engine"
        return fail(
            f"{what}, and {kind} needs {plan.local_ranks}",
            "lower --tensor-parallel-size, or make more GPUs visible",
        )
    return ok(what)


def backend(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the backend's libraries load."""
    name = plan.backend_name
    probed = host.probe(BACKEND + name)
    if probed.problem:
        advice = "see `umbp backends`; backend memory needs nothing else"
        return fail(f"{name}: {probed.problem}", advice)
    version = probed.values.get("mori")
    return ok(f"{name}, MORI {version}" if version else name)


def hip_runtime(host: Host, plan: EnginePlan) -> Finding:
    """Checks that MORI uses ROCm's HIP runtime, and that this runtime sees the GPUs."""
    probed = host.probe(BACKEND + plan.backend_name)
    if probed.problem or "mori" not in probed.values:
        return skip("the backend does not use MORI")
    values = probed.values
    library, count = values["hip_library"], values["hip_devices"]
    what = f"{library or 'not found'}, sees {count if count is not None else 'no'} GPUs"
    there = len(gpu_nodes(host))
    if values["stand_in"]:
        return warn(
            f"{library} is the stand-in for tests",
            "in production, install ROCm and remove the stand-in from LD_LIBRARY_PATH",
        )
    if not count and there:
        return fail(
            f"{what}, and this machine has {there}",
            "install ROCm and a PyTorch for it (for NVIDIA GPUs: run `umbp mori-setup`); "
            "check HIP_VISIBLE_DEVICES, and the user's access to /dev/kfd",
        )
    return ok(what)


def gpu_nodes(host: Host) -> list[int | None]:
    """Returns the NUMA node of each GPU on the PCI bus. None stands for an unknown node."""
    return [gpu.node for gpu in gpus_on_bus(host.root)]


def _dotted(version: tuple[int, int]) -> str:
    return f"{version[0]}.{version[1]}"
