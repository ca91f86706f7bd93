# SPDX-License-Identifier: Apache-2.0
"""Threads that share the work of a transfer."""

import queue
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Final, TypeAlias

from umbp.threads import Thread

_Tasks: TypeAlias = "queue.SimpleQueue[tuple[Future[None], Callable[[], None]] | None]"

NAME: Final = "umbp-mori-copy"


class ThreadPool:
    """A thread pool. Its threads end when this object is deleted.

    Unlike the threads of ``ThreadPoolExecutor``, they are daemon threads. So Python can exit even
    if a call never returns.
    """

    def __init__(self, thread_count: int) -> None:
        self._tasks: _Tasks = queue.SimpleQueue()
        for _ in range(thread_count):
            Thread(partial(_serve, self._tasks), NAME).start()
        weakref.finalize(self, _dismiss, self._tasks, thread_count)

    def run(self, calls: Sequence[Callable[[], None]]) -> None:
        """Runs the first call on this thread, and the others on the pool's at the same time.

        When the first returns, cancels the calls that have not begun, and waits for the rest.
        Raises if any call has raised.
        """
        if not calls:
            return
        own, *others = calls
        tasks = [(Future[None](), call) for call in others]
        for task in tasks:
            self._tasks.put(task)
        try:
            own()
        finally:
            begun = [future for future, _ in tasks if not future.cancel()]
            wait(begun)
        for future in begun:
            future.result()


def _serve(tasks: _Tasks) -> None:
    while (task := tasks.get()) is not None:
        future, call = task
        if future.set_running_or_notify_cancel():
            try:
                call()
            except BaseException as error:
                future.set_exception(error)
            else:
                future.set_result(None)
        # An idle thread must not keep the memory of its last call.
        del task, future, call


def _dismiss(tasks: _Tasks, thread_count: int) -> None:
    for _ in range(thread_count):
        tasks.put(None)
