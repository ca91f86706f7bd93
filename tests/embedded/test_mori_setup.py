# SPDX-License-Identifier: Apache-2.0
"""``umbp mori-setup`` with MORI's real wheel, on a machine without a HIP runtime."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from umbp.backends.mori import install
from umbp.backends.mori.library import load_mori
from umbp.cli.main import main

pytestmark = pytest.mark.mori

SET_UP = """
import sys
from umbp.backends.mori.library import load_mori, runtime_directories
from umbp.cli.main import main
sys.prefix = "/proc"  # Nobody may write there.
print(main(["mori-setup"]), load_mori().is_on_cuda, *runtime_directories())
"""


@pytest.fixture
def other_libraries():
    """The folders in the library path, except that of the HIP runtime."""
    folders = os.environ.get("LD_LIBRARY_PATH", "").split(":")
    others = [one for one in folders if not Path(one, install.HIP_LIBRARIES[-1]).exists()]
    if install.has_rocm() or others == folders:
        pytest.skip("the system has a HIP runtime")
    return others


def test_after_the_command_mori_loads_without_a_variable(other_libraries, tmp_path):
    changed = {"LD_LIBRARY_PATH": ":".join(other_libraries), "XDG_DATA_HOME": f"{tmp_path}/a b"}
    output = subprocess.check_output(
        [sys.executable, "-c", SET_UP], env=os.environ | changed, text=True
    )
    assert output.splitlines()[-1].startswith("0 True ")
    assert f"{tmp_path}/a b/umbp/hip_cuda-" in output.splitlines()[-1]


def test_everything_that_is_missing_is_listed_at_once(other_libraries, monkeypatch, capsys):
    monkeypatch.setenv("LD_LIBRARY_PATH", "")
    monkeypatch.setenv("CC", "no-such-compiler")
    assert main(["mori-setup"]) == 1
    command = capsys.readouterr().out.splitlines()[1]
    assert "apt-get install gcc libc6-dev" in command
    assert "hip" not in command
    # MORI 1.2.5 needs no libpci, which the environment may have fetched for an earlier release.
    for stem in ("libgrpc++", "libprotobuf", *["libpci"] * (load_mori().version == "1.2.4")):
        is_fetched = any(list(Path(one).glob(f"{stem}.so.*")) for one in other_libraries)
        assert (stem in command) == is_fetched


def test_libraries_have_the_package_names_of_ubuntu():
    libraries = ["libabsl_cord.so.20220623", "libdrm_amdgpu.so.1", "libgpr.so.29", "libgrpc.so.29"]
    assert install.packages_of(libraries) == ["libabsl20220623", "libdrm-amdgpu1", "libgrpc29"]
