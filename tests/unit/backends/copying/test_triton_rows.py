# SPDX-License-Identifier: Apache-2.0
"""The kernel that gathers and scatters KV: interpreted, every layout byte by byte; and compiled."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
LAYOUT_COUNT = 19
COMPILED_COUNT = 12


def run(program: str, **variables: str) -> list[str]:
    """Runs a program of this folder and returns its lines."""
    pytest.importorskip("triton", reason="Triton comes with PyTorch for GPUs, and with vLLM")
    done = subprocess.run(
        [
            sys.executable,
            "-W",
            "error::UserWarning:umbp.backends.copying.triton_rows",
            str(HERE / program),
        ],
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.splitlines()


@pytest.mark.slow
def test_the_kernel_moves_every_layout_as_by_hand() -> None:
    assert len(run("interpreted_rows.py", TRITON_INTERPRET="1")) == LAYOUT_COUNT


@pytest.mark.xslow
def test_the_kernel_compiles_for_gpus_of_both_makers(tmp_path: Path) -> None:
    assert len(run("compiled_rows.py", TRITON_CACHE_DIR=str(tmp_path))) == COMPILED_COUNT


@pytest.mark.parametrize(
    ("hip", "chosen"), [(None, ("load_masked", 4)), ("7.2", ("load_unmasked", 32))]
)
def test_each_maker_gets_its_kernel_and_width(monkeypatch, hip, chosen):
    kernels = pytest.importorskip("umbp.backends.copying.triton_tiles")
    monkeypatch.setattr("torch.version.hip", hip)
    found = runpy.run_path(kernels.__file__)
    assert (found["load_tiles"].__name__, found["PROGRAMS"]) == chosen


def test_vllm_does_not_hear_of_a_kernel_that_is_compiled_at_the_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runtime = pytest.importorskip("triton.knobs").runtime
    from umbp.backends.copying.triton_rows import unmonitored

    def hook(**_: object) -> None: ...

    monkeypatch.setattr(runtime, "jit_post_compile_hook", hook)
    with unmonitored():
        assert runtime.jit_post_compile_hook is None
    assert runtime.jit_post_compile_hook is hook
