# SPDX-License-Identifier: Apache-2.0
"""Every program that ``make`` runs starts. The tests of its parts import them from other paths."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from setup_env import layout
from suite.forks import Forks, Run

ROOT = Path(__file__).parents[2]
BENCHMARKS = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("benchmarks/[!_]*.py"))
STARTS = {
    "bench": [f"{script} --help" for script in BENCHMARKS],
    "demo": ["tools/setup.py --help"],  # tests/e2e/test_demo.py runs `umbp demo` to its end.
    "diagram": ["tools/lifecycle_page.py"],
    "docs": [
        *(f"tools/{one}_page.py {{folder}}/page.md" for one in ("options", "metrics", "patches")),
        "tools/dashboard_json.py {folder}/umbp.json",
        "tools/alerts_yml.py {folder}/alerts.yml",
        "tools/figures.py {folder}",
    ],
    "faults": ["tests/faults/run_faults.py --help"],
    "gpu": ["tools/gpu_report.py --help"],  # test_gpu_report_on_cpu.py runs it to its end.
    "next": ["tools/next_release.py --help"],
    "prove": ["tools/prove.py --check"],
    "setup": ["tools/setup.py --help"],
    "soak": ["tests/soak --help"],
    # CI runs these, or all that they run.
    **dict.fromkeys(("check", "lint", "quick", "site", "test", "test-all"), None),
    # These run no program of the project.
    "clean": [],
    "help": [],
}
"""For each target of ``make``, short runs of the programs in its recipe."""
WITHOUT_A_TARGET = [
    "benchmarks/hits --help",
    "benchmarks/serve --help",
    "benchmarks/traces --help",
    "benchmarks/trainer --help",
    "tests/faults/kill_disk.py 1",
]
COMMANDS = sorted({*WITHOUT_A_TARGET, *(one for some in STARTS.values() for one in some or ())})

pytestmark = [pytest.mark.slow, pytest.mark.shared]


@pytest.fixture(scope="module")
def start():
    """Starts a program without the folders that pytest adds to the path. vLLM is imported once."""
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    if releases := [one for one in folders if one.startswith(str(layout.release_folder("")))]:
        variables["PYTHONPATH"] = releases[0]
    variables["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), variables["PATH"]])
    script = str(ROOT / "tests/support/start_program.py")
    preloaded = ("vllm.v1.core.sched.scheduler", "vllm.engine.arg_utils")
    with contextlib.closing(Forks(variables, preloaded)) as forks:
        yield lambda folder, command: forks.run(Run(str(folder), command.split(), {}, None, script))


@pytest.mark.xslow
@pytest.mark.parametrize("command", COMMANDS)
def test_a_program_starts_and_finds_what_it_imports_later(start, command, tmp_path):
    status, output = start(ROOT, command.format(folder=tmp_path))
    assert status == 0, output
    assert "usage:" in output or "--help" not in command


@pytest.mark.xslow
@pytest.mark.parametrize("later", ["def f():\n    import late", "PLUGIN = 'late.Plugin'"])
def test_a_start_fails_if_a_later_import_needs_another_path(start, later, tmp_path):
    folder = tmp_path / "tests"
    (folder / "elsewhere").mkdir(parents=True)
    (folder / "program.py").write_text("import helper")
    (folder / "helper.py").write_text(later)
    (folder / "late.py").write_text("class Plugin:\n    def f():\n        from rig import one")
    (folder / "elsewhere" / "rig.py").write_text("one = 1")
    status, output = start(tmp_path, "tests/program.py")
    assert (status != 0, "No module named 'rig'" in output) == (True, True)
    (folder / "elsewhere" / "rig.py").rename(folder / "rig.py")
    assert start(tmp_path, "tests/program.py")[0] == 0


def test_every_target_has_a_start_and_the_manual_names_no_other():
    assert set(re.findall(r"^([\w-]+):(?!=)", (ROOT / "Makefile").read_text(), re.M)) == set(STARTS)
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *ROOT.glob("[!.]*/**/*.md")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    assert set(re.findall(r"(?:`|^    )make ([a-z][\w-]*)", text, re.M)) <= set(STARTS)


@pytest.mark.parametrize("target", [target for target in STARTS if STARTS[target] is not None])
def test_every_program_of_a_recipe_is_started(target):
    others = [f"--old-file={other}" for other in STARTS if other != target]
    recipe = subprocess.check_output(
        ["make", "--dry-run", *others, target],
        cwd=ROOT,
        env={"PATH": os.environ["PATH"]},
        text=True,
    )
    patterns = re.findall(r"\b(?:benchmarks|tests|tools)/[^\s;\"]+", recipe)
    programs = {
        str(path.relative_to(ROOT))
        for pattern in patterns
        for path in ROOT.glob(pattern)
        if path.suffix == ".py" or (path / "__main__.py").exists()
    }
    assert programs - {"tools/run.py"} == {command.split()[0] for command in STARTS[target]}
