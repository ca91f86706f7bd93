# SPDX-License-Identifier: Apache-2.0
"""CI runs every test in at least one environment, and says so if it does not."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import run_tests
from setup_env import layout, vllm_release
from setup_env.runner import PROFILES
from suite.journal import Entry
from suite.summary import skipped_everywhere, summarize
from suite.workers import Workers
from suite_parts import (
    ALSO_MAIN,
    MORI_ON_NEWEST,
    NEWEST_ONLY,
    NOT_MAIN,
    ON_EVERY_RELEASE,
    may_have_tests,
    parts_of,
    scope_of,
)
from vllm_imports import ROOT, meets_vllm

CRASH = """
import os, pytest, signal
@pytest.mark.skipif(os.environ["PART"] == "other", reason="too old")
def test_before(): pass
def test_fails(): assert 1 == 2, "one is not two"
def test_dies(): os.kill(os.getpid(), signal.SIGKILL)
def test_after(): pass
"""
PROGRAM = """
import subprocess, sys
def test_program():
    ran = subprocess.run([sys.executable, "-c", "import late"], capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
"""
MEET = """
import pathlib, time
def test_meets():
    pathlib.Path(__name__ + ".begun").touch(exist_ok=False)
    deadline = time.monotonic() + 120
    while len(list(pathlib.Path().glob("*.begun"))) < 2:
        assert time.monotonic() < deadline
        time.sleep(0.01)
"""


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Runs test modules with two workers. Each part is given as its arguments for pytest."""

    def run_parts(parts, fillers=(), **modules):
        for name, text in modules.items():
            (tmp_path / f"{name}.py").write_text(text)
        monkeypatch.chdir(tmp_path)
        variables = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "PYTHONPATH": str(ROOT / "tools"),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        parts = {name: variables | {"PART": name, "PYTEST_ADDOPTS": parts[name]} for name in parts}
        status = summarize(Workers(parts, [], tmp_path).run(2, fillers), must_run_all=True)
        return status, capsys.readouterr().out

    return run_parts


@pytest.mark.parametrize(
    ("module", "meets"),
    [
        ("tests/unit/fsm/test_reset.py", False),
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


@pytest.mark.parametrize(
    ("module", "markers", "parts"),
    [
        ("cases/test_prefixes.py", [], {"profile", "older"}),
        ("cases/test_prefixes.py", ["shared"], {"profile"}),
        ("e2e/test_engine_reset.py", [], {"profile"}),
        ("e2e/test_engine_restore.py", [], {"profile", "older"}),
        ("e2e/test_demo.py", ["shared", "mori"], {"shared"}),
        ("e2e/test_engine_restore.py", ["mori"], {"shared", "mori-new"}),
        ("unit/fsm/test_reset.py", [], {"shared"}),
        ("property/test_exhaustive.py", [], {"search"}),
    ],
)
def test_a_test_runs_wherever_its_result_can_differ(module, markers, parts):
    assert parts_of(ROOT / "tests" / module, markers) == parts


def test_the_parts_name_only_tests_that_exist():
    names = (*NEWEST_ONLY, *ON_EVERY_RELEASE, *MORI_ON_NEWEST, *NOT_MAIN, *ALSO_MAIN)
    assert [name for name in names if not (ROOT / "tests" / name).exists()] == []


def test_a_module_is_collected_for_the_part_and_the_scope_of_each_of_its_tests():
    for module in (ROOT / "tests").rglob("test_*.py"):
        for part in parts_of(module, ()):
            for test in ("test_one", *ALSO_MAIN.values()):
                assert may_have_tests(module, part, scope_of(module, test, part)), module
    assert not may_have_tests(ROOT / "tests/e2e/test_served.py", "profile", "main")
    assert not may_have_tests(ROOT / "tests/cases/test_prefixes.py", "profile", "rest")
    assert not may_have_tests(ROOT / "tests/cases/test_prefixes.py", "shared", None)


def test_each_pattern_selects_a_test_and_the_main_tests_use_each_backend_of_mori():
    collected = subprocess.check_output(
        [sys.executable, "-m", "pytest", "--collect-only", "-q", *ALSO_MAIN],
        cwd=ROOT / "tests",
        env={name: value for name, value in os.environ.items() if name != "UMBP_TESTS"},
        text=True,
    )
    tests = re.findall(r"^(?:tests/)?(\S+)::(.+)$", collected, re.M)
    main = [one for one in tests if scope_of(ROOT / "tests" / one[0], one[1], "mori-new") == "main"]
    assert {module for module, _ in main} == set(ALSO_MAIN)
    for backend in ("embedded", "standalone", "distributed"):
        assert any(backend in module + test for module, test in main)


@pytest.mark.parametrize("available", [PROFILES, PROFILES[:1], PROFILES[1:]])
def test_every_test_runs_in_some_environment(available):
    runs = run_tests.environments({name: f".envs/{name}" for name in available}, "all")
    parts = {name: variables["UMBP_TESTS"] for name, variables in runs.items()}
    once = {available[-1]: "profile", "shared": "shared", "search": "search"}
    once |= {"mori-new": "mori-new"} if "mori" in available else {}
    assert parts == dict.fromkeys(available, "older") | once
    assert runs["shared"].get("UMBP_REQUIRE_MORI") == ("1" if "mori" in available else None)


@pytest.mark.parametrize("available", [PROFILES, PROFILES[:1]])
def test_mori_meets_the_newest_vllm_if_the_machine_has_it(available, monkeypatch):
    monkeypatch.delenv("PYTHONPATH")
    runs = run_tests.environments({name: f".envs/{name}" for name in available}, "main")
    release = str(layout.release_folder(vllm_release.pinned()))
    assert runs["mori-new"].get("PYTHONPATH") == (release if "newest" in available else None)
    assert runs["mori-new"]["UMBP_REQUIRE_MORI"] == "1"


@pytest.mark.parametrize(
    ("main", "rest", "status"),
    [("passed", "skipped", 0), ("skipped", "passed", 0), ("skipped", "skipped", 1)],
)
def test_a_test_must_run_in_one_of_the_two_scopes(main, rest, status, tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "LOGS", tmp_path)
    statuses = [
        run_tests.report({"one": [Entry("a.py::test", end, "", 3)]}, scope, has_all_profiles=True)
        for scope, end in (("main", main), ("rest", rest))
    ]
    assert statuses == [0, status]
    assert (tmp_path / "times-rest.log").read_text() == "   3 s one: a.py\n"


def test_a_test_that_every_run_skipped_is_named_and_fails_the_run():
    entries = [
        Entry("a.py::test_one", "passed"),
        Entry("a.py::test_one", "skipped", "no MORI"),
        Entry("a.py::test_two[1]", "skipped", "no MORI"),
        Entry("a.py", "skipped", "the whole module"),
        Entry("tests/gpu/b.py::test_gpu", "skipped", "needs a GPU"),
    ]
    assert skipped_everywhere(entries) == {"a.py::test_two": "no MORI"}
    assert [summarize({"one": entries}, must_run_all=must) for must in (False, True)] == [0, 1]


def test_a_crash_is_charged_to_its_test_and_loses_no_other_result(run):
    status, output = run({"one": "", "other": "-k before"}, test_a=CRASH)
    assert status == 1
    assert output.splitlines()[-3:] == [
        "== failed: one: test_a.py::test_fails: AssertionError: one is not two",
        "== failed: one: test_a.py::test_dies: its process died: Killed",
        "== 2 passed, 2 failed, 1 skipped",
    ]
    assert output.index("assert 1 == 2") < output.index("died")


def test_the_summary_names_the_error_of_a_program_that_a_test_has_run(run):
    _, output = run({"one": ""}, test_a=PROGRAM)
    assert output.splitlines()[-2].endswith("program: ModuleNotFoundError: No module named 'late'")


def test_a_worker_that_has_ended_its_part_takes_files_of_another(run):
    status, output = run({"one": "", "other": "-k nothing"}, test_a=MEET, test_b=MEET)
    assert (status, output.splitlines()[-1]) == (0, "== 2 passed, 0 failed, 0 skipped")
    assert " s one: test_b.py" in output


def test_a_filler_runs_beside_the_workers_of_other_parts(run):
    three = MEET.replace("< 2", "< 3")
    parts = {"one": "-k 'not test_c'", "old": "-k test_c"}
    status, output = run(parts, fillers=["old"], test_a=three, test_b=three, test_c=three)
    assert (status, output.splitlines()[-1]) == (0, "== 3 passed, 0 failed, 0 skipped")


@pytest.mark.parametrize(
    ("module", "reason"),
    [("import missing", "'missing'"), ("import os; os._exit(1)", "exit status 1")],
)
def test_a_module_that_cannot_be_imported_fails_the_run(run, module, reason):
    status, output = run({"one": ""}, test_a=module, test_b="def test_one(): pass")
    assert status == 1
    assert output.splitlines()[-2].endswith(reason)
