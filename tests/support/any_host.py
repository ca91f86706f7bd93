# SPDX-License-Identifier: Apache-2.0
"""Gives the tests the same conditions for each user, and with each build of vLLM."""

import os
import shutil
import sys
import tempfile
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest

_SHORT: Final = "/tmp"
"""The path of a socket has at most 107 bytes, and tests put sockets into temporary folders."""


def set_defaults() -> None:
    """Sets what ``tools/run.py`` would, for those who call pytest in their own environment."""
    os.environ.setdefault("VLLM_NO_USAGE_STATS", "1")
    os.environ.setdefault("VLLM_CPU_KVCACHE_SPACE", "1")
    programs, path = os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)
    if path.partition(os.pathsep)[0] != programs:
        os.environ["PATH"] = f"{programs}{os.pathsep}{path}"
    if len(tempfile.gettempdir()) > len(_SHORT) and os.access(_SHORT, os.W_OK):
        os.environ["TMPDIR"] = tempfile.tempdir = _SHORT


def use_short_folder(config: pytest.Config) -> None:
    """Replaces pytest's temporary folder, whose path has the names of the user and the worker."""
    if any(one.startswith("--basetemp") for one in config.invocation_params.args):
        return
    config.option.basetemp = folder = tempfile.mkdtemp(prefix="umbp-")

    class Remover:
        @pytest.hookimpl(trylast=True)
        def pytest_sessionfinish(self, session: pytest.Session) -> None:
            # After a failure, the logs of engines and servers stay.
            if not session.testsfailed or not any(Path(folder).iterdir()):
                shutil.rmtree(folder, ignore_errors=True)

    config.pluginmanager.register(Remover())


def hide_gpus() -> None:
    """Lets PyTorch see no GPU, and lets a build of vLLM for GPUs plan as on a CPU."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # ROCm reads it, too, unless it has its own.
    os.environ.pop("HIP_VISIBLE_DEVICES", None)
    if not has_cpu_build():
        os.environ["VLLM_TARGET_DEVICE"] = "cpu"


def has_cpu_build() -> bool:
    """Returns whether vLLM has the kernels that run a model on a CPU."""
    try:
        return "cpu" in metadata.version("vllm")
    except metadata.PackageNotFoundError:
        return any(metadata.distributions(name="vllm-cpu"))


def require_cpu_engines() -> None:
    """Skips a test of engines if vLLM cannot run them, or fails it in our own environments."""
    if has_cpu_build():
        return
    problem = "this vLLM is built for GPUs, and runs no engine on a CPU: use `make test`"
    if os.environ.get("UMBP_REQUIRE_ENGINES") == "1":
        pytest.fail(f"UMBP_REQUIRE_ENGINES is 1, but {problem}", pytrace=False)
    pytest.skip(problem)
