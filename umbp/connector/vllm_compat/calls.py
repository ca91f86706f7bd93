# SPDX-License-Identifier: Apache-2.0
"""Shows a worker when it runs a program's own code for ``collective_rpc``.

That is a function, or a method of a worker extension or of a subclass. Each executor has its own
way to run a call in a worker. So the scheduler's process wraps the call before it sends it.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, Final

from umbp.connector.vllm_compat.patching import intercept

Watch = Callable[[], contextlib.AbstractContextManager[None]]

_TIMEOUT_S: Final = 120

_watches: Final[list[Watch]] = []


def package_of(function: object) -> str | None:
    """Returns the package that has a callable's code. None: ``torch.fx`` has generated it."""
    while isinstance(function, functools.partial):
        function = function.func
    # ``functools.wraps`` copies ``__module__``, but not the globals.
    scope = getattr(function, "__globals__", {"__name__": type(function).__module__})
    return scope["__name__"].partition(".")[0] if "__name__" in scope else None


@contextlib.contextmanager
def around_calls(watch: Watch) -> Iterator[None]:
    """Makes the worker of this process run each foreign call inside ``watch()``."""
    _watches.append(watch)
    try:
        yield
    finally:
        _watches.remove(watch)


@contextlib.contextmanager
def wrap_calls(executor: Any) -> Iterator[None]:
    """Patches an engine's executor, if there is one. vLLM's own calls pass as they are."""
    if executor is None:
        yield
        return
    own = set(dir(executor)).union(*executor.collective_rpc(_methods_of_vllm, _TIMEOUT_S))

    def send(plain: Callable[..., Any], /, method: Any, *args: Any, **kwargs: Any) -> Any:
        is_named = isinstance(method, str)
        if not (method in own if is_named else package_of(method) in ("vllm", "umbp")):
            method = functools.partial(_run_watched, method)
        return plain(method, *args, **kwargs)

    with intercept(executor, "collective_rpc", send):
        yield


def _methods_of_vllm(wrapper: Any) -> set[str]:
    kinds = *type(wrapper).__mro__, *type(getattr(wrapper, "worker", None)).__mro__
    return {name for kind in kinds if kind.__module__.startswith("vllm.") for name in vars(kind)}


def _run_watched(method: Any, worker: Any, /, *args: Any, **kwargs: Any) -> Any:
    from vllm.v1 import serial_utils

    with contextlib.ExitStack() as watches:
        for watch in _watches:
            watches.enter_context(watch())
        return serial_utils.run_method(worker, method, args, kwargs)
