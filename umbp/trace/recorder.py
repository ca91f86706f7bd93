# SPDX-License-Identifier: Apache-2.0
"""Records the events that a ``Core`` receives, and the commands that it returns.

A trace can begin only while the core has no requests or transfers, because a replay begins with an
empty core.
"""

import contextlib
import functools
import json
import logging
import os
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeAlias

import attrs

import umbp
from umbp.fsm import AdmissionAsked, Command, Core, CoreLimits, Event
from umbp.trace.codec import encode_commands, encode_event
from umbp.utils.write_behind import Write, at_once

logger = logging.getLogger(__name__)

Observer: TypeAlias = Callable[[Any, Any, Any, float], None]

FORMAT: Final = 10
"""The version of the trace format. It rises when the core reacts to the same events with other
commands, or has other events or limits."""
_MODE: Final = 0o600
_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC


class TraceFile:
    """A trace on disk. A second file, whose name ends in ``.1``, has the older part of the trace.

    Both files together have at most ``bytes_max``. A new file can begin only while the core is
    idle. If a file reaches half of ``bytes_max`` while the core is busy, recording stops.
    """

    def __init__(self, path: Path, bytes_max: int, write: Write = at_once) -> None:
        self._path = path
        self._before = path.with_name(path.name + ".1")
        self._bytes_max = bytes_max
        self._size_bytes = 0
        self._has_ended = False
        self._write = write
        self._unwritten: deque[bytes] = deque()  # Of the newest file.
        # Only the calls that go through ``write`` use this.
        self._descriptor: int | None = None
        with contextlib.suppress(OSError):
            self._before.unlink(missing_ok=True)

    @property
    def wants_restart(self) -> bool:
        """Whether a new file should begin as soon as the core is idle."""
        return self._size_bytes * 4 >= self._bytes_max

    def begin(self, header: dict[str, Any]) -> None:
        self._size_bytes, self._unwritten = 0, deque()
        self._send(self._open)
        self.add(header)

    def add(self, line: dict[str, Any]) -> None:
        """Appends a line to the trace, or ends the trace if the file is full.

        No line waits for later ones, because the last lines matter most if the engine dies.
        """
        if self._has_ended:
            return
        data = json.dumps(line, separators=(",", ":")).encode() + b"\n"
        if (self._size_bytes + len(data)) * 2 > self._bytes_max:
            self._end("is full: the trace ends here; raise trace_bytes")
            self.close()
        else:
            self._size_bytes += len(data)
            self._unwritten.append(data)
            self._send(functools.partial(self._append, self._unwritten))

    def close(self) -> None:
        self._write(self._close)

    def _send(self, call: Callable[[], None]) -> None:
        if not self._has_ended and not self._write(call):
            self._end("is too far behind: the trace ends here")

    def _open(self) -> None:
        try:
            if self._descriptor is not None:
                self._close()
                self._path.replace(self._before)
            self._descriptor = os.open(self._path, _FLAGS, _MODE)
        except OSError as error:
            self._end(f"cannot be written: {error.strerror}")

    def _append(self, lines: deque[bytes]) -> None:
        # All at once: after each system call, a thread waits for a busy scheduler's GIL.
        data = b"".join([lines.popleft() for _ in range(len(lines))])
        try:
            if data and self._descriptor is not None:
                os.write(self._descriptor, data)
        except OSError as error:
            self._end(f"can no longer be written: {error.strerror}")
            self._close()

    def _close(self) -> None:
        if self._descriptor is not None:
            descriptor, self._descriptor = self._descriptor, None
            with contextlib.suppress(OSError):
                os.close(descriptor)

    def _end(self, why: str) -> None:
        if not self._has_ended:
            self._has_ended = True
            logger.warning("trace %s %s", self._path, why)


class ObservedCore(Core):
    """A core that tells an observer of each transition, writes a trace, or both.

    The observer gets the request or lease, the event, the previous state, and the time.
    """

    def __init__(
        self,
        limits: CoreLimits,
        epoch: int = 0,
        *,
        observer: Observer | None = None,
        file: TraceFile | None = None,
    ) -> None:
        super().__init__(limits, epoch)
        self._observer = observer
        self._file = file
        self._is_inside = False
        self._has_fired = False
        self._last_id = 0
        if file is not None:
            self._take_id: Callable[[], int] = self.next_id
            self.next_id = self._next_id
            self._begin(file)

    def step(self, event: Event, now_s: float) -> list[Command]:
        file = self._file
        if file is None:
            return super().step(event, now_s)
        if file.wants_restart and not (self.requests or self.leases or self.postponed):
            self._begin(file)
        line = {"now_s": now_s, **encode_event(event)}
        before = self._asked_about(event)
        self._is_inside = True
        try:
            out = super().step(event, now_s)
        except Exception as error:
            file.add(line | {"error": type(error).__name__})
            raise
        finally:
            self._is_inside = False
        # The engine asks about a waiting request in every step, which would fill the trace.
        if before is None or before != self._asked_about(event):
            file.add(line | {"commands": encode_commands(out)})
        return out

    def _asked_about(self, event: Event) -> tuple[Any, ...] | None:
        """Returns all that ``AdmissionAsked`` can change, or None for any other event."""
        if isinstance(event, AdmissionAsked) and event.request_id in self.requests:
            request = attrs.astuple(self.requests[event.request_id], recurse=False)
            return self.store_waits, attrs.astuple(self.savings), request
        return None

    def tick(self, now_s: float) -> list[Command]:
        self._has_fired = False
        self._is_inside = True
        try:
            out = super().tick(now_s)
        finally:
            self._is_inside = False
        if self._has_fired and self._file is not None:
            commands = encode_commands(out)
            self._file.add({"now_s": now_s, "event": "tick", "commands": commands})
        return out

    def _fire(self, subject: Any, event: Any) -> None:
        source = subject.state
        super()._fire(subject, event)
        self._has_fired = True
        if self._observer is not None:
            self._observer(subject, event, source, self.now_s)

    def _next_id(self) -> int:
        self._last_id = self._take_id()
        if self._file is not None and not self._is_inside:
            # The connector takes job ids for loads that it refuses.
            self._file.add({"now_s": self.now_s, "event": "id"})
        return self._last_id

    def _begin(self, file: TraceFile) -> None:
        file.begin(
            {
                "umbp_trace": FORMAT,
                "umbp": umbp.__version__,
                "time_s": time.time(),
                "limits": attrs.asdict(self.limits),
                "epoch": self.epoch,
                "last_id": self._last_id,
                "local_cache_tainted": self.local_cache_is_stale,
            }
        )
