# SPDX-License-Identifier: Apache-2.0
"""Wraps a pool or a lookup client, so that a call that hangs does not hang the check.

Each pool and each client has a thread that runs its calls. A pool has a second thread for
``contains``. The threads are daemons, so a call that hangs does not keep the interpreter alive.
"""

import abc
import functools
from collections.abc import Callable
from concurrent import futures
from typing import Any, TypeVar, cast

from umbp.backends.base import LookupAnswer, LookupClient, LookupQuestion, WorkerPool
from umbp.testing.conformance_rig import ConformanceError, MakePool, attempts, must_not_raise
from umbp.utils.threads import DaemonExecutor

_Result = TypeVar("_Result")


class CallThread:
    """Runs calls on one thread. Each call has a time limit."""

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._hung: ConformanceError | None = None
        self._thread = DaemonExecutor(1, "umbp-watched")

    def call(
        self, function: Callable[..., _Result], *arguments: Any, wait_s: float = 0.0
    ) -> _Result:
        """Returns the result of ``function``. Raises ``ConformanceError`` if the call hangs."""
        if self._hung is not None:
            raise self._hung
        future = self._thread.submit(function, *arguments)
        for timeout_s in attempts(wait_s + self._patience_s):
            if futures.wait([future], timeout_s).done:
                try:
                    return future.result()
                finally:
                    # An error holds this frame. In a cycle, it would keep the buffers of the call,
                    # and Python 3.14 reports those of a BytesIO when it collects them.
                    del future
        name = getattr(function, "__name__", repr(function))
        self._hung = ConformanceError(f"{name} does not return")
        raise self._hung


class WatchedPool:
    """A pool whose calls cannot hang the caller."""

    def __init__(self, pool: WorkerPool, patience_s: float) -> None:
        self._pool = self.__wrapped__ = pool
        self._calls = CallThread(patience_s)
        self._lookups = CallThread(patience_s)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        thread = self._lookups if name == "contains" else self._calls
        return functools.partial(thread.call, getattr(self._pool, name))

    def wait(self, timeout_s: float) -> None:
        self._calls.call(self._pool.wait, timeout_s, wait_s=timeout_s)

    def close(self, timeout_s: float) -> None:
        self._calls.call(self._pool.close, timeout_s, wait_s=timeout_s)


# Makes it a subclass of ``WorkerPool``, whose own method ``register`` hides that of ``ABCMeta``.
abc.ABCMeta.register(WorkerPool, WatchedPool)


def watched(make: MakePool, patience_s: float) -> MakePool:
    """Adds a time limit to all calls of the pools that ``make`` opens."""
    return lambda case: cast(WorkerPool, WatchedPool(make(case), patience_s))


class WatchedClient(LookupClient):
    """Wraps a lookup client so that a call that hangs or raises becomes a ``ConformanceError``.

    The method ``ask`` returns None even if the answer is known. ``answers`` returns all answers.
    """

    def __init__(self, client: LookupClient, patience_s: float) -> None:
        self._client = client
        self._calls = CallThread(patience_s)
        self._ready: list[LookupAnswer] = []

    def ask(self, question: LookupQuestion) -> None:
        answer = self._call(self._client.ask, question)
        if answer is not None:
            self._ready.append(answer)

    def answers(self, wait_s: float = 0.0) -> list[LookupAnswer]:
        ready, self._ready = self._ready, []
        wait_s = 0.0 if ready else wait_s
        return ready + self._call(self._client.answers, wait_s, wait_s=wait_s)

    def forget(self, question_id: int) -> None:
        self._ready = [answer for answer in self._ready if answer.question_id != question_id]
        self._call(self._client.forget, question_id)

    def close(self) -> None:
        self._call(self._client.close)

    def _call(
        self, function: Callable[..., _Result], *arguments: Any, wait_s: float = 0.0
    ) -> _Result:
        with must_not_raise(getattr(function, "__name__", repr(function))):
            return self._calls.call(function, *arguments, wait_s=wait_s)
