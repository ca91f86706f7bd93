# SPDX-License-Identifier: Apache-2.0
"""A plugin of vLLM that holds an engine's copies, after the pool has given them their places.

The copies of a tiny model take microseconds, so a signal would seldom meet one by chance.
"""

import contextlib
import functools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

VARIABLE: Final = "SOAK_COPIES"
"""While a file with this path and the suffix of a kind exists, copies of that kind wait."""
KINDS: Final = ("store", "load")

_REACHED: Final = ".reached"
_HOLD_S: Final = 20.0
"""Less than ``timeout_ms``, after which a copy counts as stalled."""


@contextlib.contextmanager
def holding(path: Path, kind: str) -> Iterator[Callable[[], bool]]:
    """Holds the copies of one kind. Yields what says whether one is waiting."""
    order, reached = path.with_suffix(f".{kind}"), path.with_suffix(_REACHED)
    reached.unlink(missing_ok=True)
    order.touch()
    try:
        yield reached.exists
    finally:
        order.unlink()


@functools.cache
def install() -> None:
    if not (path := os.environ.get(VARIABLE)):
        return
    from umbp.backends.copying.device import DeviceCopier
    from umbp.backends.copying.host import HostCopier
    from umbp.backends.copying.layers import HostLayerCopier

    for copier in (DeviceCopier, HostCopier, HostLayerCopier):
        for kind in set(KINDS) & vars(copier).keys():
            setattr(copier, kind, _held(getattr(copier, kind), Path(path), kind))


def _held(copy: Callable[..., Any], path: Path, kind: str) -> Callable[..., Any]:
    def held_copy(*arguments: Any, **named: Any) -> Any:
        with contextlib.suppress(FileNotFoundError):
            while time.time() < path.with_suffix(f".{kind}").stat().st_mtime + _HOLD_S:
                path.with_suffix(_REACHED).touch()
                time.sleep(0.01)
        return copy(*arguments, **named)

    return held_copy
