# SPDX-License-Identifier: Apache-2.0
"""Waits with a time limit for calls that may hang and servers that may never start."""

import time
from collections.abc import Callable
from typing import Final, TypeVar

from umbp.errors import BackendUnavailable
from umbp.threads import Thread

T = TypeVar("T")

_POLL_S: Final = 0.02


def bounded_call(call: Callable[[], T], timeout_s: float, problem: str) -> T:
    """Returns the result of ``call``, or raises ``BackendUnavailable`` after ``timeout_s``.

    The error's message begins with ``problem``. After the error, ``call`` may still be running.
    """
    returned: list[T] = []
    raised: list[BaseException] = []

    def run() -> None:
        try:
            returned.append(call())
        except BaseException as error:
            raised.append(error)

    thread = Thread(run, "umbp-bounded-call")
    thread.start()
    thread.join(timeout_s)
    if raised:
        raise raised[0]
    if not returned:
        raise BackendUnavailable(f"{problem} within {timeout_s:.1f} s")
    return returned[0]


def wait_until_solved(
    problem: Callable[[], str | None], give_up_s: float, check: Callable[[], None]
) -> None:
    """Polls ``problem`` until it returns None. Calls ``check`` between polls.

    ``check`` raises an error if further waiting is useless. When ``time.monotonic()`` reaches
    ``give_up_s``, this function raises ``BackendUnavailable`` with the last text from ``problem``.
    """
    while (found := problem()) is not None:
        check()
        if time.monotonic() >= give_up_s:
            raise BackendUnavailable(found)
        time.sleep(_POLL_S)
