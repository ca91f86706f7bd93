# SPDX-License-Identifier: Apache-2.0
"""What plain ``pytest`` selects, and that it gives each user and each vLLM the same conditions."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from selection import NOT_BY_DEFAULT, ONLY_BY_NAME, asks_for
from suite.parts import ANY

pytestmark = [pytest.mark.slow, pytest.mark.shared]

ROOT = Path(__file__).parents[2]
MARKED = "import pytest\ndef test_plain(): pass\n" + "".join(
    f"@pytest.mark.{marker}\ndef test_{marker}(): pass\n"
    for marker in (*NOT_BY_DEFAULT, *ONLY_BY_NAME)
)
SOCKET = """
import socket, tempfile
def test_with_a_name_that_pytest_has_to_shorten(tmp_path):
    with socket.socket(socket.AF_UNIX) as one:
        one.bind(str(tmp_path / ("s" * 50)))
    assert len(tempfile.gettempdir()) < 10
"""
ENGINE = """
import os, pytest
@pytest.mark.e2e
def test_engine(): pass
def test_sees():
    print("sees", [os.getenv(name) for name in ("CUDA_VISIBLE_DEVICES", "VLLM_TARGET_DEVICE")])
"""


@pytest.fixture
def call(tmp_path):
    """Calls pytest in a project that has our configuration, one module, and this build of vLLM."""
    for name in ("pyproject.toml", "tests/conftest.py", "tests/support", "tests/startup", "tools"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, tmp_path / name)
        else:
            shutil.copy(ROOT / name, tmp_path / name)

    def call_with(module, *arguments, vllm="0.36.0+cpu", **variables):
        for folder in ("unit", "gpu") if "tests/gpu" in arguments else ("unit",):
            (tmp_path / "tests" / folder).mkdir()
            (tmp_path / "tests" / folder / f"test_{folder}.py").write_text(module)
        (info := tmp_path / f"site/vllm-{vllm}.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: vllm\nVersion: {vllm}\n")
        command = [sys.executable, "-m", "pytest", "-rA", *arguments]
        variables |= {"PYTHONPATH": str(info.parent)}
        variables |= {
            name: os.environ[name] for name in os.environ.keys() & {"PYTHONPYCACHEPREFIX"}
        }
        return subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        ).stdout

    return call_with


@pytest.mark.parametrize(
    ("arguments", "tests"),
    [
        ([], "plain"),
        (["tests/unit"], "plain"),
        (["tests/unit/test_unit.py"], "plain slow xslow mori gpu"),
        (["tests/gpu"], "plain slow xslow mori gpu"),
        (["-m", "not slow"], "plain xslow mori gpu"),
        (["-m", "privileged"], "privileged"),
        (["-m", ANY], "plain slow xslow mori gpu privileged network"),
    ],
)
def test_only_its_marker_selects_a_test_that_reaches_beyond_its_folder(call, arguments, tests):
    assert re.findall(r"^PASSED \S+::test_(\w+)", call(MARKED, *arguments), re.M) == tests.split()


@pytest.mark.parametrize("expression", ["", "not gpu", "not (mori or gpu)", "gpus", "not  gpu"])
def test_an_expression_that_leaves_a_marker_out_does_not_ask_for_it(expression):
    assert not asks_for(expression, "gpu")
    assert asks_for(f"{expression} or gpu", "gpu")


def test_a_test_that_lacks_its_marker_fails_before_it_reserves_huge_pages(call):
    module = "from reserved_pages import *\ndef test_one():\n    with reserved_pages(0): pass"
    assert "add pytest.mark.privileged" in call(module)


@pytest.mark.parametrize("arguments", [[], ["-n1"]])
def test_a_socket_fits_into_the_temporary_folder_of_any_user(call, tmp_path, arguments):
    assert " 1 passed" in call(SOCKET, *arguments, LOGNAME="n" * 32, TMPDIR=str(tmp_path))


@pytest.mark.parametrize(
    ("vllm", "variables", "outcome", "sees"),
    [
        ("0.36.0+cpu", {}, "PASSED", ["", None]),
        ("0.36.0", {}, "SKIPPED", ["", "cpu"]),
        ("0.36.0", {"UMBP_REQUIRE_ENGINES": "1"}, "ERROR", ["", "cpu"]),
    ],
)
def test_a_build_for_gpus_skips_engines_except_in_our_environments(
    call, vllm, variables, outcome, sees
):
    output = call(ENGINE, vllm=vllm, CUDA_VISIBLE_DEVICES="0", **variables)
    assert re.search(rf"^{outcome} .*(test_engine|built for GPUs)", output, re.M), output
    assert f"sees {sees}" in output


def test_the_tests_for_gpus_see_them(call):
    assert "sees ['0', None]" in call(ENGINE, "tests/gpu", vllm="0.36.0", CUDA_VISIBLE_DEVICES="0")
