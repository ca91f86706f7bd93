# SPDX-License-Identifier: Apache-2.0
"""Runs a server in the foreground until it exits, or until Ctrl-C or SIGTERM."""

import contextlib
import signal
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import TYPE_CHECKING

from umbp.errors import BackendUnavailable
from umbp.utils.console import open_console, say, step
from umbp.utils.text import one_line

if TYPE_CHECKING:
    from umbp.backends.mori.child_process import ChildProcess


class _StopRequested(BaseException):
    """SIGINT or SIGTERM has arrived."""


def run_in_foreground(
    what: str,
    start: "Callable[[], ChildProcess]",
    await_ready: "Callable[[ChildProcess], None]",
    *,
    describe: "Callable[[ChildProcess], str]",
    tend: Callable[[], None] = lambda: None,
) -> int:
    """Runs a server. Returns 0 after a signal has stopped it, and 1 if it failed or exited.

    Calls ``tend`` once a second while the server runs.
    """
    console = open_console(sys.stdout)
    with stop_on_signals():
        program = None
        try:
            with step(console, what):
                program = start()
                await_ready(program)
                program.require_running()
            console.print(f"{describe(program)}; Ctrl-C ends it", soft_wrap=True)
            while program.wait(1.0) is None:
                program.require_running()
                tend()
            program.require_running()
        except BackendUnavailable as error:
            say(f"umbp serve: {one_line(error)}", file=sys.stderr)
            return 1
        except _StopRequested:
            console.print("stopping")
            return 0
        finally:
            if program is not None:
                program.stop()
    return 0


@contextlib.contextmanager
def stop_on_signals() -> Iterator[None]:
    """Raises ``_StopRequested`` in the ``with`` block at the first SIGINT or SIGTERM."""

    def stop(_: int, __: FrameType | None) -> None:
        for number in numbers:
            # A second signal must not interrupt the shutdown.
            signal.signal(number, signal.SIG_IGN)
        raise _StopRequested

    numbers = (signal.SIGINT, signal.SIGTERM)
    before = {number: signal.signal(number, stop) for number in numbers}
    try:
        yield
    except _StopRequested:
        pass  # The signal came while no server was running.
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
