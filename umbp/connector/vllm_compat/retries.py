# SPDX-License-Identifier: Apache-2.0
"""Lets a client send a request again under its id, while vLLM still has the aborted one.

vLLM keeps an aborted request until its load has ended, and a second one with that id fails an
assertion. Ids repeat only with ``VLLM_DISABLE_REQUEST_ID_RANDOMIZATION``, or from a front end that
chooses its own.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from umbp.connector.vllm_compat.patching import calling_owner, intercept


@contextlib.contextmanager
def hold_retries() -> Iterator[None]:
    """Keeps each request from vLLM until that has dropped the ended request with the same id.

    It patches the scheduler that is binding its connector. umbp ends the load of an aborted request
    after ``timeout_ms`` at the latest.
    """
    scheduler = calling_owner("_update_from_kv_xfer_finished")
    with contextlib.ExitStack() as patches:
        if scheduler is not None:
            retries, enter = _Retries(scheduler), patches.enter_context
            enter(intercept(scheduler, "add_request", retries.add))
            enter(intercept(scheduler, "finish_requests", retries.abort))
            enter(intercept(scheduler, "_update_from_kv_xfer_finished", retries.release))
        yield


class _Retries:
    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._held: dict[str, list[Any]] = {}  # A streaming prompt has one entry for each piece.

    def add(self, plain: Callable[[Any], None], /, request: Any) -> None:
        known = self._scheduler.requests.get(request.request_id)
        if known is not None and known.is_finished():
            self._held.setdefault(request.request_id, []).append(request)
        else:
            plain(request)

    def release(self, plain: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        plain(*args, **kwargs)
        for request_id in [one for one in self._held if one not in self._scheduler.requests]:
            for request in self._held.pop(request_id):
                self._scheduler.add_request(request)

    def abort(
        self,
        plain: Callable[..., list[Any]],
        /,
        request_ids: str | Iterable[str] | None,
        finished_status: Any,
    ) -> list[Any]:
        """Ends requests, or all with None. Returns those that had not ended, held or not."""
        if request_ids is not None:
            request_ids = [request_ids] if isinstance(request_ids, str) else list(request_ids)
        ids = [one for one in self._held if request_ids is None or one in request_ids]
        dropped: list[Any] = [self._held.pop(one)[0] for one in ids]
        for request in dropped:
            request.status = finished_status
        return [*plain(request_ids, finished_status), *dropped]
