# SPDX-License-Identifier: Apache-2.0
"""Tells a worker when a program's own code can have reached its model.

In any engine, that is a call of ``collective_rpc`` with a function, or with a method of a worker
extension or of a subclass. Each executor has its own way to run a call in a worker. So the
scheduler's process wraps the call before it sends it. An engine in the program's own process is
also within reach between its steps.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from umbp.connector.vllm_compat.patching import calling_object, calling_owner, intercept

_TIMEOUT_S: Final = 120
_CORE: Final = "vllm.v1.engine.core"


class ProgramWatch(Protocol):
    """What a worker hears of a program. ``ModelWatch`` explains the methods."""

    def around_call(self, function: object) -> contextlib.ExitStack: ...
    def pause(self) -> None: ...
    def resume(self, *, has_new_requests: bool) -> None: ...


WATCHES: Final[list[ProgramWatch]] = []
"""The watches of the workers in this process."""


def package_of(code: object) -> str | None:
    """Returns the package of a callable or a class. None: ``torch.fx`` has generated it."""
    while isinstance(code, functools.partial):
        code = code.func
    # ``functools.wraps`` copies ``__module__``, but not the globals.
    module = (code if isinstance(code, type) else type(code)).__module__
    scope = getattr(code, "__globals__", {"__name__": module})
    return str(scope["__name__"]).partition(".")[0] if "__name__" in scope else None


def keeps_kv(code: object) -> bool:
    """Returns whether its author has declared that a callable or a class changes no KV."""
    if getattr(code, "umbp_keeps_kv", None) is True:
        return True
    return isinstance(code, functools.partial) and keeps_kv(code.func)


def starts_in_program() -> bool:
    """Returns whether the engine that is starting has its scheduler in the program's process."""
    is_apart = calling_object(_CORE, "EngineCoreProc") is not None
    return not is_apart and calling_object(_CORE, "EngineCore") is not None


@contextlib.contextmanager
def wrap_calls(executor: Any) -> Iterator[None]:
    """Patches the engine that is starting, if any, so that ``WATCHES`` hear of a program.

    A program's calls are those of ``collective_rpc`` with code from outside vLLM and umbp.
    """
    if executor is None:
        yield
        return
    own = set(dir(executor)).union(*executor.collective_rpc(_methods_of_vllm, _TIMEOUT_S))

    def send(plain: Callable[..., Any], /, method: Any, *args: Any, **kwargs: Any) -> Any:
        is_own = (
            method in own if isinstance(method, str) else package_of(method) in ("vllm", "umbp")
        )
        return plain(method if is_own else functools.partial(_run_watched, method), *args, **kwargs)

    # A worker in a process of its own has no watch in this one.
    scheduler = calling_owner("update_from_output") if WATCHES and starts_in_program() else None
    with intercept(executor, "collective_rpc", send), watch_program(scheduler):
        yield


@contextlib.contextmanager
def watch_program(scheduler: Any) -> Iterator[None]:
    """Tells ``WATCHES`` when a scheduler in the program's process rests, and when it goes on."""
    has_new_requests = False

    def add(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_new_requests
        has_new_requests = True
        return plain(*args, **kwargs)

    def schedule(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_new_requests
        # Class ``LLM`` runs no code of the program between its steps.
        if has_new_requests or (
            scheduler.has_unfinished_requests()
            and not calling_object("vllm.entrypoints.llm", "LLM")
        ):
            for watch in WATCHES:
                watch.resume(has_new_requests=has_new_requests)
        has_new_requests = False
        return plain(*args, **kwargs)

    def update(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        outputs = plain(*args, **kwargs)
        for watch in () if scheduler.has_unfinished_requests() else WATCHES:
            watch.pause()
        return outputs

    with contextlib.ExitStack() as patches:
        if scheduler is not None:
            patches.enter_context(intercept(scheduler, "add_request", add))
            patches.enter_context(intercept(scheduler, "schedule", schedule))
            patches.enter_context(intercept(scheduler, "update_from_output", update))
            for watch in WATCHES:
                watch.pause()
        yield


def _methods_of_vllm(wrapper: Any) -> set[str]:
    kinds = *type(wrapper).__mro__, *type(getattr(wrapper, "worker", None)).__mro__
    return {name for kind in kinds if kind.__module__.startswith("vllm.") for name in vars(kind)}


def _run_watched(method: Any, worker: Any, /, *args: Any, **kwargs: Any) -> Any:
    from vllm.v1 import serial_utils

    function = getattr(worker, method, None) if isinstance(method, str) else method
    with contextlib.ExitStack() as watches:
        for watch in () if function is None else WATCHES:
            watches.enter_context(watch.around_call(function))
        return serial_utils.run_method(worker, method, args, kwargs)
