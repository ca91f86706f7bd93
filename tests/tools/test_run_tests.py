# SPDX-License-Identifier: Apache-2.0
"""Each test has its place in ``make test``, CI or ``make test-all``, and a skip hides none."""

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from _pytest.mark.expression import Expression
from old_releases import since
from selection import NOT_BY_DEFAULT, ONLY_BY_NAME, asks_for
from setup_env import layout, vllm_release
from setup_env.runner import PROFILES
from suite import parts, results
from suite.results import Entry
from suite.summary import NEEDS_MORE, skipped_everywhere, summarize
from suite.vllm_imports import ROOT, meets_vllm

pytestmark = [pytest.mark.slow, pytest.mark.shared]

FOLDERS = {"mori": "py3.10", "plain": "py3.14", "newest": "py3.14"}
CRASH = """
import os, pytest, signal
@pytest.mark.skip(reason="too old")
def test_before(): pass
def test_fails(): assert 1 == 2, "one is not two"
class TestInside:
    @pytest.mark.parametrize("one", ["a.b"])
    def test_one(self, one): pass
def test_dies(): os.kill(os.getpid(), signal.SIGKILL)
"""
PROGRAMS = """
import subprocess, sys
def test_program():
    ran = subprocess.run([sys.executable, "-c", "import late"], capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
def test_server():
    subprocess.run([sys.executable, "-c", "import late"])
    raise OSError("it has ended")
"""
COLLECT = """
import json, sys, pytest
class Show:
    def pytest_collection_finish(self, session):
        found = {one.nodeid: [mark.name for mark in one.iter_markers()] for one in session.items}
        with open(sys.argv[1], "w") as file:
            json.dump(found, file)
raise SystemExit(pytest.main(["--collect-only", "-qq", "-m", sys.argv[2]], [Show()]))
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs test modules as a part does, and returns the results by test."""

    def run_modules(**modules):
        for name, text in modules.items():
            (tmp_path / f"{name}.py").write_text(text)
        monkeypatch.chdir(tmp_path)
        variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        arguments = ["-p", "xdist", "-n1", "-o", "junit_logging=out-err"]
        entries = results.run(arguments, variables, tmp_path / "report.xml")
        return {entry.test: (entry.outcome, entry.reason) for entry in entries}

    return run_modules


@pytest.fixture(scope="module")
def markers(tmp_path_factory):
    """Returns the markers of every test. It fails unless one process can collect them all."""
    path = tmp_path_factory.mktemp("collected") / "markers.json"
    subprocess.run([sys.executable, "-c", COLLECT, path, parts.ANY], cwd=ROOT, check=True)
    return {test: set(names) for test, names in json.loads(path.read_text()).items()}


def selected(markers, part, *, in_any_file=False):
    expression, files = Expression.compile(part.markers), set(part.files)
    unasked = {one for one in ONLY_BY_NAME if not asks_for(part.markers, one)}
    return {
        test
        for test, names in markers.items()
        if (in_any_file or test.partition("::")[0] in files)
        and not names & unasked
        and expression.evaluate(names.__contains__)
    }


def by_default(markers):
    return {test for test in markers if not markers[test] & {*NOT_BY_DEFAULT, *ONLY_BY_NAME}}


@pytest.mark.parametrize("profiles", [FOLDERS, ("mori",), ("plain", "newest")], ids=" ".join)
def test_test_all_runs_every_test(markers, profiles):
    chosen = parts.of_all({name: FOLDERS[name] for name in profiles})
    ran = set().union(*(selected(markers, part) for part in chosen))
    assert ran == {test for test in markers if "mori" in profiles or "mori" not in markers[test]}


def test_test_all_runs_each_hybrid_on_mori_with_the_newest_vllm(markers):
    # The vLLM of MORI's profile skips the newer families, and the summary counts no parameters.
    (part,) = (one for one in parts.of_all(FOLDERS) if one.name == "mori-new")
    hybrids = {test for test in markers if "e2e/test_hybrid_" in test and "mori" in markers[test]}
    assert hybrids
    assert hybrids - selected(markers, part) == set()


def test_ci_imports_each_module_whose_markers_it_selects(markers):
    for part in parts.of_ci(FOLDERS):
        if part.release is None:
            assert selected(markers, part) == selected(markers, part, in_any_file=True), part.name


def test_ci_runs_each_test_that_a_mutant_names(markers):
    ran = by_default(markers).union(*(selected(markers, part) for part in parts.of_ci(FOLDERS)))
    table = runpy.run_path(ROOT / "tests/mutants/mutants.py")
    # The first takes minutes, and the second waits for MORI's 30 s.
    proved = (table["SEARCH"], "tests/distributed/test_large_index.py::test_a_slow_index_")
    named = {test for one in table["MUTANTS"] for test in one.tests if not test.startswith(proved)}
    begins = tuple(f"{name}{mark}" for name in named for mark in ("::", "["))
    assert [one for one in markers.keys() - ran if one in named or one.startswith(begins)] == []


@pytest.mark.parametrize(
    ("name", "backends"),
    [
        ("make test", ["memory"]),
        ("slow", ["shared"]),
        ("oldest", ["memory"]),
        ("mori", ["embedded", "standalone", "distributed"]),
        ("mori-new", ["embedded", "standalone", "distributed"]),
    ],
)
def test_real_engines_restore_in_each_part_of_ci(markers, name, backends):
    found = {part.name: selected(markers, part) for part in parts.of_ci(FOLDERS)}
    tests = (found | {"make test": by_default(markers)})[name]
    restores = [test for test in tests if "e2e" in markers[test] and "restore" in test]
    assert [one for one in backends if not any(one in test for test in restores)] == []


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("slow", ["test_engine_queue.py::"]),
        ("slow", ["test_shared_holds.py::test_an_engine_whose_worker_polls_but_renews_nothing"]),
        ("slow", ["test_old_shared.py::", f"[{since('0.11.0')[-1]}"]),
        ("oldest", ["test_streaming_input.py::"]),
    ],
    ids=["a queue", "a hung engine", "the last release", "streaming input"],
)
def test_ci_guards(markers, name, words):
    (part,) = (one for one in parts.of_ci(FOLDERS) if one.name == name)
    assert any(all(word in test for word in words) for test in selected(markers, part))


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
    ("module", "names"),
    [
        ("cases/test_prefixes.py", "newest oldest 0.35.0"),
        ("e2e/test_engine_reset.py", "newest mori"),
        (
            "e2e/test_engine_restore.py",
            "newest mori mori-new oldest older 0.35.0 0.34.0 0.33.0",
        ),
        ("unit/fsm/test_reset.py", "newest oldest"),
        ("property/test_core_model.py", "newest"),
        ("property/test_no_harm.py", "newest oldest"),
        ("property/test_soak_findings.py", "newest oldest 0.35.0"),
    ],
)
def test_a_module_runs_wherever_its_result_can_differ(module, names):
    found = [part.name for part in parts.of_all(FOLDERS) if f"tests/{module}" in part.files]
    assert found == names.split()


def test_the_parts_name_only_tests_that_exist():
    lists = (parts.NEWEST_ONLY, parts.ON_EVERY_RELEASE, parts.MORI_ON_NEWEST)
    begins = [begin for some in (*lists, parts.ON_OTHER_RELEASES) for begin in some]
    assert [begin for begin in begins if not any(ROOT.glob(f"{begin}*"))] == []


@pytest.mark.parametrize(("mori", "plain"), [("py3.10", "py3.14"), ("py3.12", "py3.10")])
@pytest.mark.parametrize("of_scope", [parts.of_ci, parts.of_all])
def test_ci_has_the_oldest_and_the_newest_release_and_only_test_all_has_each(
    mori, plain, of_scope, monkeypatch
):
    monkeypatch.delenv("PYTHONPATH")
    folders = {"mori": mori, "plain": plain, "newest": max(mori, plain)}
    runs = {part.name: part.variables(folders) for part in of_scope(folders)}
    # The first folder with a vLLM. Python 3.10 has the oldest, and later ones have the second.
    found = {
        name: Path(variables.get("PYTHONPATH", variables["VIRTUAL_ENV"]).split(os.pathsep)[0]).name
        for name, variables in runs.items()
        if name != "mori"
    }
    newest = f"vllm-{vllm_release.pinned()}"
    expected = {"py3.10", newest}
    if of_scope is parts.of_all:
        expected |= {max(mori, plain), *(f"vllm-{version}" for version in parts.RELEASES_BETWEEN)}
    assert (set(found.values()), found["oldest"], found["mori-new"]) == (expected, "py3.10", newest)
    assert runs["mori"]["UMBP_REQUIRE_MORI"] == runs["mori-new"]["UMBP_REQUIRE_MORI"] == "1"


@pytest.mark.parametrize("profiles", [PROFILES[:1], PROFILES[1:]], ids=" ".join)
def test_a_machine_gets_only_the_parts_whose_environment_it_has(profiles):
    folders = {name: FOLDERS[name] for name in profiles}
    assert {part.profile for part in parts.of_all(folders)} == set(profiles)


def test_paths_narrow_each_part():
    part = parts.Part("one", "newest", "", ["tests/a/test_b.py", "tests/ab/test_c.py"])
    assert parts.narrowed(part, ["./tests/a/"]).files == ["tests/a/test_b.py"]
    named = ["tests/ab/test_c.py::test_d[1]", "tests/other.py::test_e"]
    assert parts.narrowed(part, named).files == named[:1]


@pytest.mark.parametrize(
    ("newest", "older", "status"),
    [("passed", "skipped", 0), ("skipped", "passed", 0), ("skipped", "skipped", 1)],
)
def test_a_test_must_run_in_one_part(newest, older, status):
    found = {"one": [Entry("a.py::test", newest)], "two": [Entry("a.py::test", older)]}
    assert (summarize(found, may_skip=()), summarize(found, may_skip=None)) == (status, 0)


def test_a_test_that_every_run_skipped_is_named():
    entries = [
        Entry("a.py::test_one", "passed"),
        Entry("a.py::test_one", "skipped", "no MORI"),
        Entry("a.py::test_two[1]", "skipped", "no MORI"),
        Entry("a.py", "skipped", "the whole module"),
        Entry("tests/gpu/b.py::test_gpu", "skipped", "needs a GPU"),
    ]
    assert skipped_everywhere(entries, NEEDS_MORE) == {"a.py::test_two": "no MORI"}
    assert list(skipped_everywhere(entries, ())) == ["a.py::test_two", "tests/gpu/b.py::test_gpu"]


@pytest.mark.parametrize(
    ("differs", "status"), [("platform", 0), ("vllm", 1), ("vllm and platform", 1)]
)
def test_an_old_disk_may_be_from_another_cpu_but_not_from_another_vllm(differs, status):
    entries = [Entry("a.py::test_disk", "skipped", f"the old engine had another {differs}")]
    assert summarize({"one": entries}, may_skip=()) == status


@pytest.mark.parametrize(("need", "status"), [("a nightly build of MORI", 0), ("MORI", 1)])
def test_a_run_may_lack_a_nightly_build_of_mori_but_not_its_release(need, status):
    entries = [Entry("a.py::test_nvme", "skipped", f"needs {need}")]
    assert summarize({"one": entries}, may_skip=()) == status


def test_a_crash_is_charged_to_its_test_and_loses_no_earlier_result(run):
    found = run(test_a=CRASH)
    assert "crashed while running" in found.pop("test_a.py::test_dies")[1]
    assert found == {
        "test_a.py::test_before": ("skipped", "too old"),
        "test_a.py::test_fails": ("failed", "AssertionError: one is not two"),
        "test_a.py::TestInside::test_one[a.b]": ("passed", ""),
    }


def test_a_failure_names_the_error_of_a_program_or_a_server(run):
    error = "ModuleNotFoundError: No module named 'late'"
    assert run(test_a=PROGRAMS) == {
        "test_a.py::test_program": ("failed", error),
        "test_a.py::test_server": ("failed", f"OSError: it has ended (printed first: {error})"),
    }


@pytest.mark.parametrize("module", ["import missing", "import os; os._exit(1)"])
def test_a_module_that_cannot_be_imported_fails_the_run(run, module):
    found = run(test_a=module, test_b="def test_one(): pass")
    entries = [Entry(test, *result) for test, result in found.items()]
    assert summarize({"one": entries, "two": [Entry("b.py::test", "passed")]}, may_skip=()) == 1


def test_a_module_that_skips_itself_is_named_with_its_reason(run):
    found = run(test_a="import pytest; pytest.importorskip('missing')")
    assert found["test_a.py"][0] == "skipped"
    assert "missing" in found["test_a.py"][1]


def test_the_hooks_of_git_use_the_same_ruff():
    (repository,) = yaml.safe_load((ROOT / ".pre-commit-config.yaml").read_text())["repos"]
    pins = {pin for hook in repository["hooks"] for pin in hook["additional_dependencies"]}
    lines = (layout.REQUIREMENTS / "dev.txt").read_text().splitlines()
    assert pins == {line for line in lines if line.startswith("ruff==")}


def scheduled_job(days):
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    crons = [one["cron"] for one in workflow[True]["schedule"]]  # YAML reads "on" as a boolean.
    (cron,) = (one for one in crons if re.fullmatch(rf"\d+ \d+ \* \* {days}", one))
    (job,) = (one for one in workflow["jobs"].values() if f"schedule == '{cron}'" in one["if"])
    return job


def test_the_daily_job_judges_the_newest_vllm():
    assert any(step.get("run", "").endswith(" make next") for step in scheduled_job(r"\*")["steps"])


def test_the_weekly_job_runs_all_tests_as_a_release_needs_them():
    job = scheduled_job(r"\d")
    command = re.search(r'make test-all REQUIRE="[^"]+"', (ROOT / "CONTRIBUTING.md").read_text())[0]
    assert any(command in step.get("run", "") for step in job["steps"])
    assert job["steps"][0]["with"]["fetch-depth"] == 0, "tests would skip the earlier releases"


@pytest.mark.skipif(not shutil.which("actionlint"), reason="install conda-forge's actionlint")
def test_the_workflow_passes_actionlint():
    subprocess.run(["actionlint", *ROOT.glob(".github/workflows/*.yml")], check=True)
