# SPDX-License-Identifier: Apache-2.0
"""Gives each engine a process that has run no other, and ends all of them on demand."""

import contextlib
import faulthandler
import multiprocessing
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from engine import _fork_on_a_cpu
from fork_server import start_fork_server

from soak.engines.findings import CRASH, HANG, Finding

START_S: Final = 900.0
"""On a new GPU, a start compiles kernels."""
HANG_S: Final = 90.0
"""Three times ``timeout_ms``, which is the longest wait that the manual allows."""

_TESTS: Final = Path(__file__).resolve().parents[2]
_VARIABLES: Final = {
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_LOGGING_LEVEL": "WARNING",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_RELOAD_MODE": "layerwise",  # A CPU's linear layers take new weights in no other way.
    "VLLM_SERVER_DEV_MODE": "1",
}


class Stopped(BaseException):
    """The soak is over."""


class Processes:
    """Starts processes. On a CPU, it forks them from one that has imported vLLM."""

    def __init__(self, log: Path, *, on_gpu: bool) -> None:
        self.on_gpu, self.is_stopped = on_gpu, False
        self._lock = threading.Lock()
        self._running: set[Process] = set()
        self._context: Any = multiprocessing.get_context("spawn" if on_gpu else "forkserver")
        paths = [*sys.path, str(_TESTS / "startup")]
        os.environ.update(_VARIABLES, PYTHONPATH=os.pathsep.join(dict.fromkeys(paths)))
        with _children_print_to(log):
            resource_tracker.ensure_running()  # It lists what killed engines have left.
            if not on_gpu:
                start_fork_server(["soak.engines.preload"], {})

    def start(self, log: Path, variables: Mapping[str, str]) -> "Process":
        with self._lock:
            if self.is_stopped:
                raise Stopped
            process = Process(self._context, log, variables)
            self._running = {one for one in self._running if one.is_alive()} | {process}
            return process

    def stop(self) -> None:
        with self._lock:
            self.is_stopped = True
            for process in self._running:
                process.kill()


class Process:
    """A process that makes calls, in a group with all that it starts."""

    def __init__(self, context: Any, log: Path, variables: Mapping[str, str]) -> None:
        self.log, self._is_killed = log, False
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, log, dict(variables)))
        self._process.start()
        theirs.close()

    def is_alive(self) -> bool:
        return not self._is_killed

    def has_ended(self) -> bool:
        return self._process.exitcode is not None

    def begin(self, function: Callable[..., Any], *arguments: Any) -> None:
        with contextlib.suppress(OSError):  # ``call`` notices that the process has ended.
            self._pipe.send((function, arguments))

    def call(self, function: Callable[..., Any], *arguments: Any, limit_s: float = HANG_S) -> Any:
        """Returns what a function returns in the process."""
        self.begin(function, *arguments)
        try:
            if not self._pipe.poll(limit_s):
                raise self.hang(f"{function.__name__} has not returned within {limit_s:g} s")
            error, result = self._pipe.recv()
        except (EOFError, OSError):
            raise Finding(CRASH, f"the process has ended in {function.__name__}") from None
        if error is not None:
            raise Finding(CRASH, f"{function.__name__} has raised {error}")
        return result

    def hang(self, details: str) -> Finding:
        """Has all threads of the group write their stacks into the log."""
        self._signal_group(signal.SIGUSR2)
        self._process.join(1)
        return Finding(HANG, details)

    def end(self, how: signal.Signals | None = None) -> None:
        """Waits until the process has ended by itself, or after this signal."""
        if how is None:
            self._pipe.close()
        elif not self.has_ended():
            os.kill(self._process.pid, how)
        self._process.join(HANG_S)
        if not self.has_ended():
            raise self.hang(f"the process has not ended within {HANG_S:g} s")
        self.kill()

    def kill(self) -> None:
        if not self._is_killed:
            self._is_killed = True
            self._process.kill()
            self._signal_group(signal.SIGKILL)

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        self._signal_group(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal_group(signal.SIGCONT)

    def join(self) -> None:
        self._process.join(HANG_S)
        self._pipe.close()

    def _signal_group(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)


def _print_to(log: Path) -> None:
    with log.open("a") as file:
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)


@contextlib.contextmanager
def _children_print_to(log: Path) -> Iterator[None]:
    before = {stream: os.dup(stream) for stream in (1, 2)}
    _print_to(log)
    try:
        yield
    finally:
        for stream, copy in before.items():
            os.dup2(copy, stream)
            os.close(copy)


def _serve(pipe: Connection, log: Path, variables: dict[str, str]) -> None:
    os.setsid()
    os.environ.update(variables)
    _print_to(log)
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR2)
    # A shell's background job ignores Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=_end_with_the_soak, daemon=True).start()
    _fork_on_a_cpu()
    with contextlib.suppress(EOFError):
        while True:
            function, arguments = pipe.recv()
            try:
                reply = (None, function(*arguments))
            except Exception as error:
                traceback.print_exc()
                reply = (repr(error), None)
            pipe.send(reply)


def _end_with_the_soak() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.killpg(0, signal.SIGKILL)
