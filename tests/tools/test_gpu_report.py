# SPDX-License-Identifier: Apache-2.0
"""``make gpu`` with small steps in place of engines: verdicts, stops, and the next call."""

import importlib.metadata
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import gpu_report
import pytest
from gpu_run import CannotRun, folder
from gpu_run.environment import variables_of_steps
from waiting import until

RIG = Path(__file__).with_name("gpu_report_rig.py")
PASSES = "def test_passes(): assert 1 + 1 == 2\n"
OTHER_TOKENS = "def test_restore(): assert (640, [*range(24)]) == (640, [0, 1, *range(22)])\n"
SERVES = """
import os, pathlib, subprocess, sys, time
def test_serves():
    noted = pathlib.Path(__file__).with_name("server")
    if not noted.exists():
        server = subprocess.Popen(["sleep", "300"], start_new_session=True)
        noted.with_name("draft").write_text(f"{server.pid} {os.environ['TMPDIR']}")
        noted.with_name("draft").rename(noted)
        time.sleep(300)
"""
NO_GPU = """
from . import version
class cuda: device_count = lambda: 0
"""
"""Stands in for PyTorch, which tests/gpu/run.sh imports for each step if MORI is installed."""

pytestmark = [pytest.mark.xslow, pytest.mark.shared]


class Rig:
    def __init__(self, path):
        self.path, self.folder = path, path / "report"
        (path / "site/torch").mkdir(parents=True)
        (path / "site/torch/__init__.py").write_text(NO_GPU)
        (path / "site/torch/version.py").write_text("hip = None")

    def tests(self, name, source, **fields):
        (self.path / f"test_{name}.py").write_text(source)
        return {name: {"tests": str(self.path / f"test_{name}.py"), **fields}}

    def script(self, name, source, **fields):
        return {name: {"command": ["sh", "-c", f"cd {self.path}; {source}"], **fields}}

    def start(self, steps, *flags, before=()):
        command = [sys.executable, RIG, json.dumps(steps), "--cpu", f"--into={self.folder}", *flags]
        variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAKELEVEL": "1"}
        variables["PYTHONPATH"] = os.pathsep.join(
            [str(self.path / "site"), variables["PYTHONPATH"]]
        )
        return subprocess.Popen([*before, *command], env=variables, start_new_session=True)

    def run(self, steps, *flags):
        return self.start(steps, *flags).wait()

    @property
    def page(self):
        return (self.folder / "report.md").read_text()

    @property
    def verdicts(self):
        return dict(re.findall(r"^\| \[?(\w+)\S* \| .*? \| (.*?) \|", self.page, re.M)[1:])

    def change_state(self, change):
        state = json.loads((self.folder / "state.json").read_text())
        change(state)
        (self.folder / "state.json").write_text(json.dumps(state))


@pytest.fixture
def rig(tmp_path):
    return Rig(tmp_path)


def test_other_tokens_lead_the_page_and_no_failure_stops_the_others(rig):
    steps = {
        **rig.tests("counts", "def test_counts(): assert (0, 640) == (640, 0)"),
        **rig.tests("crash", f"import os\n{PASSES}def test_crash(): os._exit(139)"),
        **rig.tests("empty", ""),
        **rig.tests("skips", "import pytest\ndef test_skips(): pytest.skip('needs a card')"),
        **rig.script("hangs", "sleep 300", patience_s=0.1),
        **rig.tests("tokens", PASSES + OTHER_TOKENS),
        **rig.script("absent", "false", left_out="one GPU"),
        **rig.tests("last", PASSES),
    }
    assert rig.run(steps) == 1
    assert rig.verdicts == {
        **dict.fromkeys(("counts", "crash", "empty", "hangs"), "failed"),
        "skips": "skipped",
        "tokens": "other tokens",
        "absent": "left out",
        "last": "passed",
    }
    headline, _, first, *_ = rig.page.splitlines()
    assert re.fullmatch("# OTHER TOKENS .*: tokens", headline)
    assert first.endswith("::test_restore`: answers differ from token 3 of 24 on")
    assert "* skips: 1 skipped: needs a card\n* absent: one GPU\n" in rig.page


def test_the_page_and_the_last_message_say_how_to_send_the_report(rig, capfd):
    assert rig.run(rig.script("fails", "false")) == 1
    for text in (rig.page, capfd.readouterr().out):
        assert "attach the archive to an issue" in text
        assert "your user name" in text
        subprocess.run(re.search("tar .*", text)[0], shell=True, cwd=rig.path, check=True)


def test_a_run_is_undecided_if_a_step_has_skipped_all_its_tests(rig):
    skips = rig.tests("skips", "import pytest\npytest.importorskip('no_such_module')")
    assert rig.run(skips | rig.tests("passes", PASSES)) == 3
    assert rig.page.startswith("# Undecided")


def test_a_run_is_undecided_if_all_tests_are_left_out(rig):
    check = rig.script("check", "echo 'right: they agree' > report/check.txt", kind="CHECK")
    assert rig.run(check | rig.tests("tests", PASSES, left_out="no pytest")) == 3
    assert rig.page.startswith("# Undecided")
    assert rig.run(check | rig.tests("tests", PASSES)) == 0


@pytest.mark.parametrize("stop", ["SIGINT", "SIGTERM", "SIGKILL", "SIGKILL for make"])
def test_a_stop_leaves_no_server_and_the_next_call_loses_no_finding(rig, stop):
    once = "import os\n" + OTHER_TOKENS.replace(": assert", ": assert os.path.exists(SERVER) or")
    steps = {
        **rig.script("first", "echo >> runs", is_alone=True),
        **rig.tests("second", f"SERVER = {str(rig.path / 'server')!r}\n{once}{SERVES}"),
        **rig.script("third", "true", is_alone=True),
    }
    process = rig.start(steps, before=["sh", "-c", '"$@"; true', "make"] if "make" in stop else ())
    until((rig.path / "server").exists)
    (os.kill if "make" in stop else os.killpg)(process.pid, getattr(signal, stop.split()[0]))
    process.wait()
    server, scratch = (rig.path / "server").read_text().split()
    if "SIGKILL" in stop:
        until(lambda: not os.path.exists(scratch))
    else:
        assert rig.verdicts == {"first": "done", "second": "other tokens", "third": "not run"}
    assert not os.path.exists(f"/proc/{server}")
    assert not os.path.exists(scratch)

    assert rig.run(steps) == 1
    assert rig.verdicts == {"first": "done", "second": "other tokens", "third": "done"}
    assert "| 1 other tokens, 1 passed |" in rig.page
    assert (rig.path / "runs").read_text() == "\n"


def test_the_time_limit_stops_a_step(rig):
    steps = rig.script("long", "sleep 300", is_alone=True) | rig.script("later", "true")
    assert rig.run(steps, "--minutes=0.05") == 3
    assert rig.verdicts["long"] in ("stopped", "not run")  # A busy machine may not get so far.
    assert rig.page.startswith("# Not finished")


def test_a_process_that_ignores_the_request_to_end_is_killed(rig):
    stays = "trap '' TERM; setsid sleep 300 & echo $! > server"
    rig.run(rig.script("leaves", stays))
    assert not os.path.exists(f"/proc/{(rig.path / 'server').read_text().strip()}")


def test_steps_run_side_by_side_except_those_that_need_the_machine(rig):
    def meets(name, other):
        source = f"touch {name}; until [ -e {other} ]; do sleep 0.1; done; touch {name}.end"
        return rig.script(name, source, cores=0, patience_s=30)

    alone = "[ -e a.end -a -e b.end ] && sleep 0.5 && [ ! -e c ]"
    steps = meets("a", "b") | meets("b", "a") | rig.script("alone", alone, is_alone=True, cores=0)
    rig.run(steps | meets("c", "c"))
    assert set(rig.verdicts.values()) == {"done"}


@pytest.mark.parametrize(
    ("said", "status", "verdict"),
    [
        ("right: they agree", 0, "passed"),
        ("wrong: they differ", 1, "other tokens"),
        ("undecided: noise", 3, "undecided"),
        ("", 1, "failed"),  # Python's status for a crash is also that for "wrong".
    ],
)
def test_the_check_has_the_verdict_that_it_prints(rig, said, status, verdict):
    rig.run(rig.script("check", f"echo '{said}' > report/check.txt; exit {status}", kind="CHECK"))
    assert rig.verdicts == {"check": verdict}


@pytest.mark.parametrize(
    ("said", "status", "verdict"),
    [
        ("1 scenario with 5 engines and 90 answers in 5.1 minutes; none failed", 0, "passed"),
        ("1 scenario with 1 engines and 0 answers in 5.1 minutes; none failed", 0, "undecided"),
        ("seed 1 fails in chat: wrong answer: a prompt has a gap", 1, "other tokens"),
        ("seed 1 fails in chat: hang: a request has no answer", 1, "failed"),
        ("", 1, "failed"),
    ],
)
def test_the_soak_has_the_verdict_that_it_prints(rig, said, status, verdict):
    rig.run(rig.script("soak", f"echo 'soak: {said}'; exit {status}", kind="SOAK"))
    assert rig.verdicts == {"soak": verdict}


def test_a_report_of_another_commit_is_neither_joined_nor_changed(rig, capfd):
    steps = rig.script("first", "true")
    rig.run(steps)
    page = rig.page
    rig.change_state(lambda state: state["about"].update(umbp="0.1.0, commit 1234"))
    capfd.readouterr()
    assert rig.run(steps) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert re.search("commit 1234.*--into FOLDER", line)
    assert rig.page == page


def test_after_a_reboot_only_an_unfinished_benchmark_begins_again(rig):
    samples = json.dumps({"conditions": {"machine": "before the reboot"}, "cases": {}})
    steps = {
        **rig.script("tokens", "echo tokens >> runs", is_alone=True),
        **rig.script("chats", f"echo chats >> runs; echo '{samples}' > report/samples.json"),
    }
    steps["chats"]["kind"] = "SPEED"
    for more in ({}, {}, rig.script("agents", "true", kind="SPEED")):
        rig.run(steps | more)
    assert (rig.path / "runs").read_text().split() == ["tokens", "chats", "chats"]
    assert len(list(rig.folder.glob("logs/samples-*.json"))) == 1


def test_a_folder_with_other_files_or_another_run_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "_LOCK_PATIENCE_S", 0)
    lock = folder.Folder(tmp_path / "report").open()
    with pytest.raises(CannotRun, match="another run"):
        folder.Folder(tmp_path / "report").open()
    os.close(lock)
    with pytest.raises(CannotRun, match="other files"):
        folder.Folder(tmp_path).open()


@pytest.mark.parametrize(
    ("flags", "said"), [([], "there is no GPU"), (["--cpu", "--minutes=0"], "--minutes is 0")]
)
def test_a_run_that_cannot_begin_says_why_in_one_line(flags, said, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(gpu_report, "_GPU_DEVICES", [tmp_path / "no such device"])
    monkeypatch.setattr(sys, "argv", ["gpu_report", f"--into={tmp_path / 'report'}", *flags])
    assert gpu_report.main() == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line
    assert list(tmp_path.iterdir()) == []


def test_steps_find_the_entry_points_of_an_installed_umbp(tmp_path):
    def entries(distribution):
        points = distribution.entry_points
        return {
            (one.group, one.name, one.value) for one in points if one.group != "console_scripts"
        }

    first = variables_of_steps(tmp_path)["PYTHONPATH"].split(os.pathsep)[0]
    (written,) = importlib.metadata.distributions(name="umbp", path=[first])
    assert entries(written) == entries(importlib.metadata.distribution("umbp")) != set()
