# SPDX-License-Identifier: Apache-2.0
"""A program that runs as a child ends with its parent, however that ends."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from lookup_ranks import PATIENCE_S, wait_until

from umbp.backends.mori.child_process import ChildProcess
from umbp.errors import BackendUnavailable
from umbp.utils import processes

PARENT = """
import os, time
from umbp.backends.mori.child_process import ChildProcess

child = ChildProcess(["/bin/sleep", "600"], os.environ, None, what="it")
print(child.process_id, flush=True)
time.sleep(600)
"""


def has_ended(process_id: int) -> bool:
    """Says whether a process has ended. A zombie has, too."""
    try:
        state = Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return True
    return state == "Z"


def name_of(process_id: int) -> str:
    return Path(f"/proc/{process_id}/comm").read_text().strip()


@pytest.mark.parametrize("is_early", [False, True])
def test_a_program_ends_when_its_parent_is_killed(is_early: bool) -> None:
    with subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        child_id = int(parent.stdout.readline())
        if not is_early:
            wait_until(lambda: name_of(child_id) == "sleep")
        parent.kill()
    try:
        wait_until(lambda: has_ended(child_id))
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(child_id, signal.SIGKILL)


def test_a_program_whose_parent_has_died_already_is_not_run() -> None:
    for parent_id, output in ((os.getpid(), b"runs\n"), (0, b"")):
        command = [sys.executable, "-c", processes._RUN_TIED, str(parent_id)]
        ended = subprocess.run([*command, "/bin/echo", "runs"], capture_output=True, check=True)
        assert ended.stdout == output


def test_a_program_has_its_own_id_and_status_and_its_log_explains_its_end(tmp_path: Path) -> None:
    log = tmp_path / "log"
    child = ChildProcess(["/bin/sh", "-c", "echo $$; exit 3"], os.environ, log, what="it")
    assert child.wait(PATIENCE_S) == 3
    with pytest.raises(BackendUnavailable) as caught:
        child.require_running()
    assert str(caught.value) == f"it ended with status 3; {log} ends with: {child.process_id}"
    child.stop()


def test_a_program_that_cannot_be_run_says_so_in_its_log(tmp_path: Path) -> None:
    child = ChildProcess(["/no/program"], os.environ, tmp_path / "log", what="it")
    assert child.wait(PATIENCE_S) == 1
    with pytest.raises(BackendUnavailable, match="No such file or directory"):
        child.require_running()
