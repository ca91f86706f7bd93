# SPDX-License-Identifier: Apache-2.0
"""``make test-all`` runs every test in at least one environment, and says so if it does not."""

import os
import re
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
import run_tests
from setup_env import layout, vllm_release
from setup_env.runner import IMAGE, PROFILES
from suite.journal import Entry
from suite.summary import skipped_everywhere, summarize
from suite.workers import Workers
from suite_parts import (
    CI,
    MAIN,
    MORI_ON_NEWEST,
    NEWEST_ONLY,
    ON_EVERY_RELEASE,
    ON_IMAGE,
    ON_OTHER_RELEASES,
    ONLY_PROVED,
    RELEASES_BETWEEN,
    REST,
    SCOPES,
    WITH_RAY,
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
COLLECT = """
import sys, pytest
class Show:
    def pytest_collection_finish(self, session):
        for item in session.items:
            print("test", item.path, ",".join(mark.name for mark in item.iter_markers()), item.name)
raise SystemExit(pytest.main(["--collect-only", "-qq", *sys.argv[1:]], [Show()]))
"""
BURN = """
import multiprocessing, time
def burn():
    while time.process_time() < 3: pass
def test_burns():
    process = multiprocessing.get_context("forkserver").Process(target=burn)
    process.start()
    process.join()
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
        workers = Workers(parts, [], tmp_path)
        status = summarize(workers.run(2, fillers), must_run_all=True, costs=workers.costs())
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
        ("cases/test_prefixes.py", [], {"newest", "oldest", "older"}),
        ("cases/test_prefixes.py", ["shared"], {"newest"}),
        ("e2e/test_engine_reset.py", [], {"newest"}),
        ("e2e/test_engine_restore.py", [], {"newest", "oldest", "older", "restore", "image"}),
        ("e2e/test_demo.py", ["shared", "mori"], {"shared"}),
        ("e2e/test_engine_restore.py", ["mori"], {"shared", "mori-new"}),
        ("routers/test_ray.py", [], {"newest"}),
        ("unit/connector/identity/test_secrets.py", [], {"newest", "oldest", "older", "restore"}),
        ("unit/fsm/test_reset.py", [], {"shared"}),
        ("unit/sizing/test_log_formats.py", [], {"shared", "image"}),
        ("unit/sizing/test_log_formats.py", ["mori"], {"shared"}),
        ("property/test_core_model.py", [], {"search"}),
        ("property/test_no_harm.py", [], {"newest", "oldest"}),
        ("property/test_soak_findings.py", [], {"newest", "oldest", "older"}),
        ("property/test_exhaustive.py", [], set()),
    ],
)
def test_a_test_runs_wherever_its_result_can_differ(module, markers, parts):
    assert parts_of(ROOT / "tests" / module, markers) == parts


def test_the_parts_name_only_tests_that_exist():
    names = (*NEWEST_ONLY, *ON_EVERY_RELEASE, *MORI_ON_NEWEST, ONLY_PROVED, WITH_RAY)
    assert [name for name in names if not (ROOT / "tests" / name).exists()] == []
    begins = (*ON_IMAGE, *ON_OTHER_RELEASES)
    assert [begin for begin in begins if not any(ROOT.glob(f"tests/{begin}*"))] == []


def test_a_module_is_collected_for_the_part_and_the_scope_of_each_of_its_tests():
    tests = {pattern.partition("::")[2] or "test_one" for _, _, pattern in SCOPES}
    for module in (ROOT / "tests").rglob("test_*.py"):
        for part in parts_of(module, ()):
            for test in tests:
                assert may_have_tests(module, part, scope_of(module, test, part)), module
    assert not may_have_tests(ROOT / "tests/e2e/test_served.py", "newest", MAIN)
    assert not may_have_tests(ROOT / "tests/cases/test_prefixes.py", "newest", REST)
    assert not may_have_tests(ROOT / "tests/cases/test_prefixes.py", "shared", None)


@pytest.fixture(scope="module")
def placed():
    """Returns each part, module and test. Tests have parameters where a row can name them."""
    by_test = {row[2].partition("::")[0] for row in SCOPES if "::" in row[2]}
    files = {
        path for pattern in ("e2e/test_*.py", *by_test) for path in ROOT.glob(f"tests/{pattern}")
    }
    files = {path for path in files if path.match("test_*.py")}
    collected = subprocess.check_output(
        [sys.executable, "-c", COLLECT, *sorted(files)],
        cwd=ROOT,
        env={name: value for name, value in os.environ.items() if name != "UMBP_TESTS"},
        text=True,
    )
    tests = re.findall(r"^test (\S+) (\S*) (.+)$", collected, re.M)
    tests += [
        (path, "", test)
        for path in ROOT.glob("tests/**/test_*.py")
        if path not in files
        for test in re.findall(r"^def (test_\w+)", path.read_text(encoding="utf-8"), re.M)
    ]
    return [
        (part, Path(path), test)
        for path, markers, test in tests
        for part in parts_of(Path(path), markers.split(","))
    ]


def test_each_row_decides_on_a_test(placed):
    def first_row(part, module, test):
        name = f"{module.relative_to(ROOT / 'tests')}::{test}"
        for row in SCOPES:
            pattern = row[2] if "::" in row[2] else f"{row[2]}::*"
            if fnmatchcase(part, row[1]) and fnmatchcase(name, pattern):
                assert scope_of(module, test, part) == row[0]
                return row

    assert set(SCOPES) - {first_row(*one) for one in placed} == set()


@pytest.mark.parametrize(
    ("part", "scope", "backends"),
    [
        ("newest", MAIN, ["memory"]),
        ("mori-new", MAIN, ["embedded", "standalone", "distributed"]),
        ("oldest", CI, ["memory"]),
        ("image", CI, ["memory"]),
        ("shared", CI, ["embedded", "standalone", "distributed"]),
        ("older", REST, ["memory"]),
        ("restore", REST, ["memory"]),
    ],
)
def test_real_engines_restore_in_each_part(placed, part, scope, backends):
    names = [
        module.name + test
        for one, module, test in placed
        if one == part and module.parent.name == "e2e" and scope_of(module, test, part) == scope
    ]
    for backend in backends:
        assert any(backend in name and "restore" in name for name in names), backend


def test_a_test_has_a_scope_in_which_its_part_runs(placed):
    folders = {name: f".envs/{name}" for name in (*PROFILES, IMAGE)}
    running = {
        (variables["UMBP_TESTS"], scope)
        for scope in (MAIN, CI, REST)
        for variables in run_tests.environments(folders, scope).values()
    }
    assert {(part, scope_of(module, test, part)) for part, module, test in placed} <= running


@pytest.mark.parametrize("available", [PROFILES, PROFILES[:1], PROFILES[1:]])
def test_every_test_runs_in_some_environment(available):
    runs = run_tests.environments({name: f".envs/{name}" for name in available}, "all")
    parts = {name: variables["UMBP_TESTS"] for name, variables in runs.items()}
    names = ["newest", "shared", "search"]
    names += ["mori-new"] * ("mori" in available) + ["oldest"] * (len(available) > 1)
    expected = {name: name for name in names} | dict.fromkeys(available[1:-1], "restore")
    assert parts == expected | (RELEASES_BETWEEN if "newest" in available else {})
    assert runs["shared"].get("UMBP_REQUIRE_MORI") == ("1" if "mori" in available else None)


@pytest.mark.parametrize(("mori", "plain"), [("py3.10", "py3.11"), ("py3.12", "py3.10")])
@pytest.mark.parametrize("scope", [CI, "all"])
def test_ci_has_the_oldest_and_the_newest_release_and_only_test_all_has_each(
    mori, plain, scope, monkeypatch
):
    monkeypatch.delenv("PYTHONPATH")
    folders = {"mori": mori, "plain": plain, "newest": max(mori, plain)}
    runs = run_tests.environments(folders, scope)
    # The first folder with a vLLM. Python 3.10 has the oldest, and later ones have the second.
    found = {
        name: Path(variables.get("PYTHONPATH", variables["VIRTUAL_ENV"]).split(os.pathsep)[0]).name
        for name, variables in runs.items()
        if name != "shared"
    }
    expected = {"py3.10", f"vllm-{vllm_release.pinned()}"}
    if scope == "all":
        expected |= {max(mori, plain), *(f"vllm-{version}" for version in RELEASES_BETWEEN)}
    assert (set(found.values()), found["oldest"]) == (expected, "py3.10")


def test_the_image_adds_one_part_on_the_newest_vllm(monkeypatch):
    monkeypatch.delenv("PYTHONPATH")
    folders = {name: f".envs/{name}" for name in PROFILES}
    runs = run_tests.environments(folders | {IMAGE: "py3.14"}, CI)
    image = runs.pop(IMAGE)
    assert runs == run_tests.environments(folders, CI)
    assert Path(image["VIRTUAL_ENV"]).name == "py3.14"
    assert image["PYTHONPATH"] == runs["newest"]["PYTHONPATH"]
    assert IMAGE in run_tests.environments(folders | {IMAGE: "py3.14"}, "all")
    assert IMAGE not in run_tests.environments(folders | {IMAGE: "py3.14"}, REST)


@pytest.mark.parametrize("available", [PROFILES, PROFILES[:1]])
def test_mori_meets_the_newest_vllm_if_the_machine_has_it(available, monkeypatch):
    monkeypatch.delenv("PYTHONPATH")
    runs = run_tests.environments({name: f".envs/{name}" for name in available}, "main")
    release = str(layout.release_folder(vllm_release.pinned()))
    assert runs["mori-new"].get("PYTHONPATH") == (release if "newest" in available else None)
    assert runs["mori-new"]["UMBP_REQUIRE_MORI"] == "1"


@pytest.mark.parametrize(
    ("newest", "older", "status"),
    [("passed", "skipped", 0), ("skipped", "passed", 0), ("skipped", "skipped", 1)],
)
def test_a_test_must_run_in_one_part_of_test_all(newest, older, status, tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "LOGS", tmp_path)
    results = {
        "one": [Entry("a.py::test", newest, "", 3)],
        "two": [Entry("a.py::test", older, "", 9)],
    }
    assert run_tests.report(results, "all", has_all_profiles=True) == status
    assert run_tests.report(results, CI, has_all_profiles=True) == 0
    assert (tmp_path / "times-ci.log").read_text().splitlines() == [
        "   9 s two: a.py",
        "   3 s one: a.py",
        "   9 s two: a.py::test",
    ]


def test_the_cpu_time_of_a_part_includes_the_children_of_a_fork_server(run):
    _, output = run({"one": ""}, test_a=BURN)
    found = re.search(r"^== one: 1 passed, .* in (\d+) s, (\d+) s of CPU$", output, re.M)
    assert min(map(int, found.groups())) >= 3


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


@pytest.mark.parametrize(
    ("differs", "status"), [("platform", 0), ("vllm", 1), ("vllm and platform", 1)]
)
def test_an_old_disk_may_be_from_another_cpu_but_not_from_another_vllm(differs, status):
    entries = [Entry("a.py::test_disk", "skipped", f"the old engine had another {differs}")]
    assert summarize({"one": entries}, must_run_all=True) == status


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


def test_the_last_lines_name_the_error_that_a_server_has_printed(run):
    server = "subprocess.run([sys.executable, '-c', 'import late'])"
    module = f"import subprocess, sys\ndef test_up(): {server}; raise OSError('it has ended')"
    _, output = run({"one": ""}, test_a=module)
    assert output.splitlines()[-2].endswith(
        "it has ended (printed first: ModuleNotFoundError: No module named 'late')"
    )
