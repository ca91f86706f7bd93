# SPDX-License-Identifier: Apache-2.0
"""Runs pytest many times, each time in a fork of one process that has imported vLLM.

That import takes longer than most tests need to catch a mutant. The process never imports umbp, so
each fork finds the umbp of its own folder.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_POLL_S: Final = 0.05


class Run(NamedTuple):
    """One run of pytest, whose folder comes first on the path, or of a `script` in its place."""

    folder: str
    arguments: Sequence[str]
    variables: Mapping[str, str]
    timeout_s: float | None
    script: str = ""


class Forks:
    """A process that imports `preloaded` under these variables. Only one thread may use it."""

    def __init__(self, environment: Mapping[str, str], preloaded: Sequence[str]) -> None:
        self._log = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115 - see close()
        self._process = subprocess.Popen(
            ["python", __file__, *preloaded],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )

    def run(self, run: Run) -> tuple[int, str]:
        """Returns pytest's exit status (1 if a test failed or the time ran out) and its output."""
        assert self._process.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            print(json.dumps(run), file=self._process.stdin, flush=True)
        reply = self._process.stdout.readline()
        if not reply:
            self._process.wait()  # It prints its error after it has closed the pipe.
            self._log.seek(0)
            raise SystemExit(f"{self._log.read()}the process that starts the tests has ended")
        status, output = json.loads(reply)
        return status, output

    def interrupt(self) -> None:
        """Ends the process and its run. Any thread may call this."""
        self._process.terminate()

    def close(self) -> None:
        self._process.communicate()
        self._log.close()


def exit_on_sigterm() -> None:
    """Lets SIGTERM run the ``finally`` blocks that end child processes."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))


def _serve(preloaded: Sequence[str]) -> None:
    del sys.path[0]
    exit_on_sigterm()
    with open(os.dup(1), "w", encoding="utf-8") as replies:
        os.dup2(2, 1)  # Libraries may print.
        for name in preloaded:
            importlib.import_module(name)
        if "umbp" in sys.modules:
            raise SystemExit(f"one of {preloaded} imports umbp, so no fork would see its own")
        for line in sys.stdin:
            print(json.dumps(_fork(Run(*json.loads(line)))), file=replies, flush=True)


def _fork(run: Run) -> tuple[int, str]:
    with tempfile.NamedTemporaryFile() as output:
        sys.stdout.flush()
        child = os.fork()
        if child == 0:
            os._exit(_run_pytest(run, output.fileno()))
        try:
            status = _wait(child, run.timeout_s)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)  # Also ends what a test has left running.
        if status is None:
            os.waitpid(child, 0)
            return 1, f"the tests did not end within {run.timeout_s} s\n"
        return status, Path(output.name).read_text(encoding="utf-8", errors="replace")


def _wait(child: int, timeout_s: float | None) -> int | None:
    begin = time.monotonic()
    while timeout_s is None or time.monotonic() - begin < timeout_s:
        ended, status = os.waitpid(child, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(status)
        time.sleep(_POLL_S)
    return None


def _run_pytest(run: Run, output: int) -> int:
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.setsid()
        for source, target in ((os.open(os.devnull, os.O_RDONLY), 0), (output, 1), (output, 2)):
            os.dup2(source, target)
        os.chdir(run.folder)
        if run.script:
            return _run_script(run)
        sys.path.insert(0, run.folder)
        path = os.pathsep.join(filter(None, [run.folder, os.environ.get("PYTHONPATH")]))
        os.environ.update(run.variables, PYTHONPATH=path)
        import pytest

        # vLLM has imported a plugin of pytest.
        return int(pytest.main(["-Wignore::pytest.PytestAssertRewriteWarning", *run.arguments]))
    except BaseException:
        traceback.print_exc()
        return 3  # As for an error of pytest itself.
    finally:
        sys.stdout.flush()


def _run_script(run: Run) -> int:
    os.environ.update(run.variables)
    sys.argv = [run.script, *run.arguments]
    sys.path.insert(0, str(Path(run.script).parent))
    try:
        runpy.run_path(run.script, run_name="__main__")
    except SystemExit as ending:
        if ending.code:
            raise
    return 0


if __name__ == "__main__":
    _serve(sys.argv[1:])
