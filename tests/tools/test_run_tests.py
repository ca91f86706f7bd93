# SPDX-License-Identifier: Apache-2.0
"""`make test` runs every test in at least one environment, and says so if it does not."""

import sys
from pathlib import Path

import pytest
from vllm_imports import ROOT, meets_vllm

sys.path.insert(0, str(ROOT / "tools"))

import run_tests
from setup_env.runner import PROFILES

REPORT = """<testsuites><testsuite>
<testcase classname="tests.unit.test_a" name="test_one"{one}</testcase>
<testcase classname="tests.unit.test_a" name="test_two[1]"{two}</testcase>
<testcase classname="tests.gpu.test_b" name="test_gpu"><skipped message="needs a GPU"/></testcase>
<testcase classname="" name="tests.unit.test_a"><skipped message="module"/></testcase>
</testsuite></testsuites>"""
SKIPPED = '><skipped message="no MORI"/>'


@pytest.mark.parametrize(
    ("module", "meets"),
    [
        ("tests/unit/fsm/test_table.py", False),
        ("tests/unit/backends/cache/test_manager.py", False),
        ("tests/unit/connector/test_lazy.py", True),
        ("tests/e2e/test_engine_restore.py", True),  # through its conftest.py
        ("tests/tools/test_control_plane_benchmark.py", True),  # through import_module
        ("tests/cases/test_theme_05_hybrid.py", True),
    ],
)
def test_a_module_meets_vllm_through_what_it_imports(module: str, meets: bool) -> None:
    assert (ROOT / module).is_file()
    assert meets_vllm(ROOT / module) is meets


def test_an_import_inside_a_function_counts(tmp_path: Path) -> None:
    module = tmp_path / "test_one.py"
    module.write_text("import helper\n")
    (tmp_path / "helper.py").write_text("import os\n")
    assert not meets_vllm(module)
    other = tmp_path / "test_other.py"
    other.write_text("import late\n")
    (tmp_path / "late.py").write_text("def f():\n    from vllm import envs\n")
    assert meets_vllm(other)


@pytest.mark.parametrize("available", [PROFILES, PROFILES[:1], PROFILES[1:]])
def test_every_test_runs_in_some_environment(available: tuple[str, ...], tmp_path: Path) -> None:
    runs = run_tests.environments(dict.fromkeys(available, ".envs/py"), tmp_path)
    parts = {name: variables["UMBP_TESTS"] for name, variables in runs.items()}
    # The newest vLLM runs all engines. Without it, every environment does.
    others = "older" if "newest" in available else "profile"
    assert parts == dict.fromkeys(available, others) | {"shared": "shared", "search": "search"} | (
        {"newest": "profile"} if "newest" in available else {}
    )
    assert [name for name, variables in runs.items() if "UMBP_NICE" in variables] == ["search"]
    # Tests that need MORI may be among the shared ones.
    assert runs["shared"].get("UMBP_REQUIRE_MORI") == ("1" if "mori" in available else None)


def test_a_test_that_every_run_skipped_is_named(tmp_path: Path) -> None:
    (tmp_path / "mori.xml").write_text(REPORT.format(one=">", two=SKIPPED))
    (tmp_path / "plain.xml").write_text(REPORT.format(one=SKIPPED, two=SKIPPED))
    found = run_tests.skipped_everywhere(tmp_path.glob("*.xml"))
    assert found == {"tests.unit.test_a.test_two": "no MORI"}


def test_each_failed_test_is_named_with_its_error(tmp_path: Path) -> None:
    failure = '><failure message="assert 1 == 2&#10;more"/>'
    error = '><error message="no engine"/>'
    (tmp_path / "newest.xml").write_text(REPORT.format(one=failure, two=error))
    assert run_tests.failed(tmp_path.glob("*.xml")) == [
        "newest: tests.unit.test_a.test_one: assert 1 == 2",
        "newest: tests.unit.test_a.test_two[1]: no engine",
    ]
