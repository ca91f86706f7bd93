# SPDX-License-Identifier: Apache-2.0
"""Reads facts about the machine for all checks, in one class that tests can replace."""

import importlib.metadata
import importlib.util
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.mori.master.address import MasterAddress, Presence
from umbp.doctor.probe import RESULT_MARKER
from umbp.machine import numa_policy
from umbp.machine.limits import is_in_memory, memory_limits
from umbp.utils.text import one_line

_PROBE_TIMEOUT_S: Final = 300.0
"""Importing PyTorch and MORI from a cold network file system may take minutes."""
_RUN_PROBE: Final = (
    "import sys; sys.path[:] = sys.argv[2:]; import runpy; "
    "runpy.run_module('umbp.doctor.probe', run_name='__main__')"
)
"""``python -m`` would import from the current folder, which may be that of a model."""
_PRESENCE_TIMEOUT_S: Final = 2.0
_REASON_CHARS_MAX: Final = 300


@attrs.frozen
class Probed:
    """The result of probing a library in a child process: either facts or a one-line error."""

    values: Mapping[str, Any]
    problem: str = ""


@attrs.define
class Host:
    """The machine. ``root`` is the folder that contains ``proc``, ``sys`` and ``dev``."""

    root: Path = Path("/")
    environment: Mapping[str, str] = attrs.field(factory=lambda: dict(os.environ))
    python: tuple[int, int] = attrs.field(factory=lambda: sys.version_info[:2])
    _probed: dict[str, Probed] = attrs.field(factory=dict, init=False)

    def read(self, path: str) -> str | None:
        """Returns the stripped text of a file, or None if it cannot be read."""
        try:
            return (self.root / path).read_text(encoding="utf-8", errors="replace").strip()
        except OSError:
            return None

    def read_number(self, path: str) -> int | None:
        try:
            return int(self.read(path) or "")
        except ValueError:
            return None

    def names(self, path: str) -> list[str]:
        """Returns the sorted names in a folder, or an empty list if the folder cannot be read."""
        try:
            return sorted(entry.name for entry in (self.root / path).iterdir())
        except OSError:
            return []

    def free_bytes(self, path: str) -> int | None:
        """Returns the free bytes of a folder's file system, or None if the folder is missing."""
        try:
            found = os.statvfs(self.root / path)
        except OSError:
            return None
        if not found.f_blocks and is_in_memory(self.root / path, self.root):
            # A ramfs, or a tmpfs without a size.
            return limits.available_bytes if (limits := memory_limits(self.root)) else None
        return found.f_bavail * found.f_frsize

    def version_of(self, *distributions: str) -> tuple[str, str] | None:
        """Returns (name, version) of the first of these packages that is installed, or None."""
        for name in distributions:
            try:
                return name, importlib.metadata.version(name)
            except importlib.metadata.PackageNotFoundError:
                continue
        return None

    def has_module(self, name: str) -> bool:
        """Returns whether the package of a module is installed. Imports nothing."""
        return importlib.util.find_spec(name.partition(".")[0]) is not None

    def has_entry_point(self, group: str, name: str) -> bool:
        return bool(importlib.metadata.entry_points(group=group, name=name))

    def why_not_bound(self, address: str, port: int) -> str | None:
        """Returns why a server cannot listen at this address and port, or None if it can.

        An empty address means all addresses of this host. Port 0 means any free port.
        """
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_STREAM) as wanted:
                # Do not refuse a port whose last connection has just ended.
                wanted.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                wanted.bind((address, port))
        except OSError as error:
            return error.strerror or str(error)
        return None

    def why_no_numa_policy(self) -> tuple[str, str] | None:
        """Returns (reason, cure) if neither ``numa_node`` nor ``numactl`` can place memory."""
        return numa_policy.refusal()

    def presence(self, address: MasterAddress) -> Presence:
        return address.presence(_PRESENCE_TIMEOUT_S)

    def probe(self, what: str) -> Probed:
        """Runs ``umbp.doctor.probe`` in a child process, because loading a library may crash."""
        if what not in self._probed:
            self._probed[what] = self._run_probe(what)
        return self._probed[what]

    def _run_probe(self, what: str) -> Probed:
        try:
            ended = subprocess.run(
                [sys.executable, "-c", _RUN_PROBE, what, *sys.path],
                env=dict(self.environment),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=_PROBE_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return Probed({}, f"did not load within {_PROBE_TIMEOUT_S:.0f} s")
        lines = ended.stdout.decode(errors="replace").splitlines()
        results = [line for line in lines if line.startswith(RESULT_MARKER)]
        if results:
            values = json.loads(results[-1].removeprefix(RESULT_MARKER))
            # If the child crashes when it exits, an engine's worker would also crash.
            if ended.returncode == 0:
                return Probed(values, values.get("problem", ""))
        return Probed({}, _why_ended(ended.returncode, ended.stderr.decode(errors="replace")))


def _why_ended(status: int, errors: str) -> str:
    last = one_line((errors.strip().splitlines() or ["no output"])[-1])
    if status < 0:
        try:
            name = signal.Signals(-status).name
        except ValueError:
            name = f"signal {-status}"
        return f"crashes while loading ({name}): {last[:_REASON_CHARS_MAX]}"
    return f"cannot be loaded (status {status}): {last[:_REASON_CHARS_MAX]}"
