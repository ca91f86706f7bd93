# SPDX-License-Identifier: Apache-2.0
"""Runs each engine in its own process.

vLLM keeps state in its modules, so every engine needs a process that has never run another. Since
importing vLLM takes longer than starting a tiny model, one process imports it, and all engines are
forked from that one (``multiprocessing``'s fork server). Their output goes to files.
"""

import gc
import multiprocessing
import os
import signal
import sys
import traceback
from collections import OrderedDict
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from engine import ENVIRONMENT, Engine, EngineSettings
from fork_server import start_fork_server

_PRELOADED: Final = [
    "compressed_tensors",
    "openai.types.responses",
    "vllm",
    "vllm.v1.core.sched.scheduler",
    "vllm.v1.engine.core",
    "vllm.v1.engine.llm_engine",
    "vllm.v1.worker.cpu_worker",
    "vllm.model_executor.models.llama",
    "pytest",
    "umbp.fsm",
]
_CALL_TIMEOUT_S: Final = 180.0
_CLOSE_TIMEOUT_S: Final = 30.0
_LOG_LINES: Final = 40
_ENGINES_KEPT: Final = 3

_context = multiprocessing.get_context("forkserver")


class EngineError(Exception):
    """An engine has raised an exception, or its process has ended.

    Attributes:
        kind: Name of the exception's class; empty if the process has ended.
        message: The exception's message.
    """

    def __init__(self, kind: str, message: str, details: str) -> None:
        super().__init__(f"{kind}: {message}\n{details}")
        self.kind = kind
        self.message = message


class EngineProcess:
    """A process for one engine. It has all public methods of ``Engine``.

    Args:
        log_path: The file for its output.
    """

    def __init__(self, log_path: Path) -> None:
        self.log_path = log_path
        self._connection, theirs = _context.Pipe()
        self._process = _context.Process(target=_serve, args=(theirs, log_path))
        self._process.start()
        theirs.close()

    @property
    def process_id(self) -> int:
        """The process's id."""
        assert self._process.pid is not None
        return self._process.pid

    def start(self, settings: EngineSettings, models: Path) -> None:
        """Starts the engine.

        Raises:
            EngineError: It did not start.
        """
        self._ask(None, (settings, models))

    def run(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Calls ``function(engine, ...)`` in the process. It must be a function of a module.

        Raises:
            EngineError: The function has raised an exception, or has not returned in time.
        """
        return self._ask(function, arguments, keywords)

    def __getattr__(self, name: str) -> Any:
        method = getattr(Engine, name)

        def call(*arguments: Any, **keywords: Any) -> Any:
            return self.run(method, *arguments, **keywords)

        return call

    def log(self) -> str:
        """Returns the output of the process."""
        return self.log_path.read_text(errors="replace")

    def kill(self) -> None:
        """Kills the process, as a crash would."""
        if self._process.is_alive():
            os.kill(self.process_id, signal.SIGKILL)
        self._process.join(_CLOSE_TIMEOUT_S)

    def close(self) -> None:
        """Ends the engine and its process, by force if they do not end by themselves."""
        if self._connection.closed:
            return
        self._connection.close()
        self._process.join(_CLOSE_TIMEOUT_S)
        if self._process.exitcode is None:
            self.kill()
        self._process.close()

    def _ask(
        self,
        function: Callable[..., Any] | None,
        arguments: tuple[Any, ...],
        keywords: dict[str, Any] | None = None,
    ) -> Any:
        name = "start" if function is None else function.__name__
        try:
            self._connection.send((function, arguments, keywords or {}))
            if not self._connection.poll(_CALL_TIMEOUT_S):
                self.kill()
                raise EngineError("", f"{name} took longer than {_CALL_TIMEOUT_S} s", self._tail())
            failure, result = self._connection.recv()
        except (EOFError, OSError) as error:
            raise EngineError("", f"the process ended in {name}", self._tail()) from error
        if failure is not None:
            kind, message, details = failure
            raise EngineError(kind, message, f"{details}\n{self._tail()}")
        return result

    def _tail(self) -> str:
        lines = self.log().splitlines()[-_LOG_LINES:]
        return "\n".join(["-- the engine's process printed, last:", *lines])


class Engines:
    """Starts engines, and keeps the last used ones for later tests.

    Args:
        folder: For models and logs.
        environment: Further environment variables for their processes.

    Attributes:
        models: Folder of the models.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str] | None = None) -> None:
        self._folder = folder
        self._environment = ENVIRONMENT | dict(environment or {})
        self.models = folder / "models"
        self._kept: OrderedDict[str, EngineProcess] = OrderedDict()
        self._others: list[EngineProcess] = []
        self._count = 0

    def process(self) -> EngineProcess:
        """Starts a process without an engine."""
        _start_fork_server(self._environment)
        self._count += 1
        process = EngineProcess(self._folder / f"process-{self._count}.log")
        self._others.append(process)
        return process

    def start(self, settings: EngineSettings) -> EngineProcess:
        """Starts an engine for the calling test alone.

        Raises:
            EngineError: It did not start.
        """
        process = self.process()
        process.start(settings, self.models)
        return process

    def shared(self, settings: EngineSettings) -> EngineProcess:
        """Returns an engine with these settings, without work and with empty caches."""
        key = settings.identity
        if key not in self._kept:
            while len(self._kept) >= _ENGINES_KEPT:
                self._kept.popitem(last=False)[1].close()
            self._kept[key] = self.start(settings)
        self._kept.move_to_end(key)
        engine = self._kept[key]
        assert engine.reset_all()
        return engine

    def release(self, settings: EngineSettings) -> list[str]:
        """Takes an engine back after a test, and lists everything that it still holds.

        An engine that still holds something is not used again.
        """
        key = settings.identity
        problems: list[str]
        try:
            problems, counters = self._kept[key].run(_come_to_rest)
            # Shown with a test that has failed.
            sys.stderr.write(f"{counters}\n")
        except EngineError as error:
            problems = [str(error)]
        if problems:
            self._kept.pop(key).close()
        return problems

    def end_started(self) -> None:
        """Ends the processes of ``start`` and ``process``, but not the shared engines.

        Even idle engines take processor time, because vLLM's process groups wake up all the time.
        """
        kept = list(self._kept.values())
        for process in self._others:
            if process not in kept:
                process.close()
        self._others = kept

    def close(self) -> None:
        """Ends all processes."""
        self._kept.clear()
        self.end_started()


def load_mori(_: Engine | None) -> None:
    """Loads MORI in an engine's process; here, since a conftest's functions cannot be sent."""
    from umbp.backends.mori import library as mori_library

    mori_library.load_mori(default_read_lease_ms=1)


def schedule_asynchronously(_: Engine | None) -> None:
    """As on a GPU. vLLM's platform for CPUs turns this off."""
    from vllm.platforms import current_platform

    kind, check = type(current_platform), current_platform.check_and_update_config

    def check_and_turn_on(config):
        check(config)
        config.scheduler_config.async_scheduling = True

    kind.check_and_update_config = staticmethod(check_and_turn_on)


def _come_to_rest(engine: Engine) -> tuple[list[str], dict[str, int]]:
    engine.set_faults()
    engine.abort_all()
    engine.settle()
    return engine.unrest(), engine.counters()


def _start_fork_server(environment: Mapping[str, str]) -> None:
    # vLLM reads its environment when it is imported.
    start_fork_server(_PRELOADED, environment)


def _serve(connection: Connection, log_path: Path) -> None:
    """Answers calls until the other side closes the connection. This is the process's main."""
    # vLLM collects garbage several times at its start. Looking through the preloaded modules would
    # take half of the start's time.
    gc.freeze()
    _print_to(log_path)
    engine: Engine | None = None
    while True:
        try:
            function, arguments, keywords = connection.recv()
        except EOFError:
            break
        try:
            result = None
            if function is None:
                engine = Engine(*arguments)
            else:
                result = function(engine, *arguments, **keywords)
            reply: tuple[Any, Any] = (None, result)
        except BaseException as error:
            details = "".join(traceback.format_exception(error))
            # A summary shows only the message, and here a bare ``assert`` has none.
            place = traceback.extract_tb(error.__traceback__)[-1]
            message = str(error) or f"{Path(place.filename).name}:{place.lineno}: {place.line}"
            reply = ((type(error).__name__, message, details), None)
        connection.send(reply)
    if engine is not None:
        engine.close()


def _print_to(path: Path) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
        os.dup2(descriptor, stream.fileno())
    os.close(descriptor)
