# SPDX-License-Identifier: Apache-2.0
"""Runs engines one after another, so that each has the GPU to itself.

Engines that take turns on a GPU change each other's speed: after another process has used the GPU,
graphs replay 5 % faster, until the engine runs kernels on a second stream. So an engine touches the
GPU only after the one before has ended. To save time, all engines import vLLM at the same time.
"""

import multiprocessing
import os
import pkgutil
import re
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import attrs

from benchmarks.common.results import note

PATIENCE_S: Final = 300.0
_CLOSING_S: Final = 20.0
_POLL_S: Final = 0.1
_TURN_FOLDER: Final = "BENCHMARK_TURN_FOLDER"
"""Variable that names a folder. A worker creates ``waiting`` there, and then waits for ``go``."""


@attrs.frozen
class Run:
    """An engine, and what to measure with it.

    Attributes:
        factory: Creates the engine from ``arguments``. A name, ``module:function``, so that only
            the engine's process has to import vLLM.
        measure: Runs in the benchmark's process, once the engine has started.
        source: Folder of the checkout whose umbp the engine uses. Empty: this checkout.
    """

    name: str
    factory: str
    arguments: tuple[Any, ...]
    measure: Callable[["Child"], None]
    source: str = ""


def wait_for_turn() -> None:
    """Returns when this process may use the GPU."""
    if _TURN_FOLDER in os.environ:
        folder = Path(os.environ[_TURN_FOLDER])
        (folder / "waiting").touch()
        while not (folder / "go").exists():
            time.sleep(_POLL_S)


def _end_with_parent() -> None:
    """Frees the GPU if the benchmark is killed."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.killpg(0, signal.SIGKILL)


def _serve(connection: Connection, log: Path, turn_folder: Path, source: str) -> None:
    """Starts an engine. Then executes each method call that arrives through ``connection``."""
    # vLLM's own processes join this group, and end with it.
    os.setsid()
    threading.Thread(target=_end_with_parent, daemon=True).start()
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os.environ[_TURN_FOLDER] = str(turn_folder)
    os.environ["VLLM_ENGINE_READY_TIMEOUT_S"] = "86400"  # The start includes the wait for the turn.
    if source:
        # For this process, and for those that vLLM starts.
        sys.path.insert(0, source)
        os.environ["PYTHONPATH"] = f"{source}:{os.environ.get('PYTHONPATH', '')}"
    try:
        factory, arguments = connection.recv()
        engine = pkgutil.resolve_name(factory)(*arguments)
        connection.send((None, None))
        while True:
            method, arguments = connection.recv()
            connection.send((None, getattr(engine, method)(*arguments)))
            if method == "close":
                break
    except BaseException as error:
        traceback.print_exc()
        with suppress(OSError):
            connection.send((f"{type(error).__name__}: {error}", None))
    sys.stdout.flush()
    # Python needs seconds to unload vLLM, and a failed engine might not let its processes end.
    os.killpg(0, signal.SIGKILL)


class Child:
    """An engine's process. It counts as failed if it is silent for ``patience_s``."""

    def __init__(self, run: Run, log_path: Path, turn_folder: Path, patience_s: float) -> None:
        context = multiprocessing.get_context("spawn")
        self.name = run.name
        self._log_path = log_path
        self._turn_folder = turn_folder
        self._patience_s = patience_s
        self._is_answering = False
        self._connection, theirs = context.Pipe()
        self._process = context.Process(
            target=_serve, args=(theirs, log_path, turn_folder, run.source)
        )
        self._process.start()
        theirs.close()
        self._connection.send((run.factory, run.arguments))

    @property
    def is_preparing(self) -> bool:
        """Whether the engine has neither failed nor begun to wait for its turn."""
        return not (self._turn_folder / "waiting").exists() and not self._connection.poll()

    def start(self) -> None:
        """Lets the engine use the GPU, and waits until it has started."""
        (self._turn_folder / "go").touch()
        self._result()

    def call(self, method: str, *arguments: Any) -> Any:
        """Calls a method of the engine."""
        self._connection.send((method, arguments))
        return self._result()

    def _result(self) -> Any:
        self._is_answering = False
        if not self._connection.poll(self._patience_s):
            raise RuntimeError(f"no answer in {self._patience_s:g} s; see {self._log_path}")
        try:
            failure, result = self._connection.recv()
        except EOFError:
            failure, result = "the process ended", None
        if failure is not None:
            # The cause is often in another process of the engine, and far above the end of the log.
            log = self._log_path.read_text(errors="replace")
            causes = list(dict.fromkeys(re.findall(r"\w*Error: .{1,300}", log)))[-6:]
            raise RuntimeError("\n  ".join([f"{failure}; see {self._log_path}", *causes]))
        self._is_answering = True
        return result

    def end(self) -> None:
        """Ends the engine and all its processes. Idempotent."""
        if self._connection.closed:
            return
        if self._is_answering:
            with suppress(OSError):
                self._connection.send(("close", ()))
                self._connection.poll(_CLOSING_S)
        assert self._process.pid is not None
        self._process.kill()
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.join(_CLOSING_S)
        self._connection.close()


def run_alone(
    runs: Sequence[Run], *, logs: Path | None = None, patience_s: float = PATIENCE_S
) -> list[str]:
    """Starts, measures and ends one engine at a time. Returns the names of those that failed."""
    logs = logs or Path(tempfile.mkdtemp(prefix="umbp-benchmark-"))
    logs.mkdir(parents=True, exist_ok=True)
    begun_s = time.monotonic()

    def progress(text: str) -> None:
        note(f"[{time.monotonic() - begun_s:4.0f} s] {text}")

    failed = []
    with ExitStack() as stack:
        children = []
        for index, run in enumerate(runs, 1):
            log_path = logs / f"{index}-{re.sub(r'[^a-zA-Z0-9]+', '-', run.name)[:100]}.log"
            turn_folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            children.append(Child(run, log_path, turn_folder, patience_s))
            stack.callback(children[-1].end)
        progress(f"the engines import vLLM; their logs are in {logs}")
        give_up_s = begun_s + max(patience_s, PATIENCE_S)
        while any(child.is_preparing for child in children) and time.monotonic() < give_up_s:
            time.sleep(_POLL_S)
        for index, (run, child) in enumerate(zip(runs, children, strict=True), 1):
            progress(f"engine {index} of {len(runs)} starts: {run.name}")
            try:
                child.start()
                progress("started")
                run.measure(child)
            except (RuntimeError, OSError) as error:
                print(f"{run.name} failed: {error}", flush=True)
                failed.append(run.name)
            child.end()
    progress("all engines have ended")
    return failed
