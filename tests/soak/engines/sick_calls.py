# SPDX-License-Identifier: Apache-2.0
"""A plugin of vLLM that imitates a sick volume, without root and FUSE. It misses ``mmap``."""

import errno
import fcntl
import os
import time
from collections.abc import Callable
from typing import Any, Final

VARIABLE: Final = "SOAK_VOLUME"
STALLED: Final = ".stalled"
FAILED: Final = ".failed"
"""While the volume's path with this suffix exists, the volume is in that state."""

_CALLS: Final = (
    *("access", "fdatasync", "fstat", "fstatvfs", "fsync", "ftruncate", "listdir", "lstat"),
    *("mkdir", "open", "posix_fallocate", "pread", "preadv", "pwrite", "pwritev", "read"),
    *("rename", "replace", "scandir", "stat", "statvfs", "unlink", "write"),
)
_access: Final = os.access


def install() -> None:
    if (volume := os.environ.get(VARIABLE)) and os.access is _access:
        for module, name in [*((os, name) for name in _CALLS), (fcntl, "flock")]:
            setattr(module, name, _sickly(getattr(module, name), volume))


def _sickly(call: Callable[..., Any], volume: str) -> Callable[..., Any]:
    def is_hit(state: str, targets: tuple[object, ...]) -> bool:
        return _access(volume + state, os.F_OK) and any(_is_on(volume, one) for one in targets)

    def sick_call(*arguments: Any, **named: Any) -> Any:
        targets = (*arguments[:1], named.get("dir_fd"))
        while is_hit(STALLED, targets):
            time.sleep(0.02)
        if is_hit(FAILED, targets):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return call(*arguments, **named)

    return sick_call


def _is_on(volume: str, target: object) -> bool:
    try:
        path = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else str(target)
    except OSError:
        return False
    return f"{path}/".startswith(f"{volume}/")
