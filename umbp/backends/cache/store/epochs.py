# SPDX-License-Identifier: Apache-2.0
"""The epochs in a store, the records of its engines, and a reset that waits for them.

A *token* is the random content of an object in ``epochs/``. A reset replaces a token, so it needs
no lock: of two resets at once, either token ends the old epoch.
"""

import contextlib
import hashlib
import os
import re
import secrets
import socket
import time
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from umbp.backends.cache.store.objects import Objects
from umbp.errors import BackendError

FOLDER: Final = "epochs"
ALL: Final = "all"
"""The name of the token that every namespace's epoch depends on. The others are in hex."""

ENGINES: Final = "engines"

POLL_S: Final = 0.5
LATE_S: Final = 2.0
"""How long a pool uses a store after it has read the epoch. A reset takes at least as long."""

DEAD_S: Final = 600.0
"""The silence after which an engine counts as ended. Kubernetes gives a node up before."""

_TOKEN: Final = re.compile(rb"[0-9a-f]{32}")
_RECORD: Final = re.compile(rf"{ENGINES}/[0-9a-f]{{32}}-([0-9a-f]{{16}})-(\d{{1,9}})-[0-9a-f]{{8}}")


class Tokens(NamedTuple):
    """The two tokens of a namespace. One that is missing or damaged is ""."""

    of_all: str
    of_namespace: str

    @classmethod
    def read(cls, objects: Objects, namespace: bytes) -> "Tokens":
        return cls(read_token(objects, ALL), read_token(objects, namespace.hex()))

    @property
    def epoch(self) -> int:
        return _number(self.of_all + self.of_namespace)

    @property
    def common_epoch(self) -> int:
        """Changes only with a reset of all namespaces."""
        return _number(self.of_all)


def read_token(objects: Objects, name: str) -> str:
    with contextlib.suppress(FileNotFoundError):
        if _TOKEN.fullmatch(token := objects.get(f"{FOLDER}/{name}")):
            return token.decode()
    return ""


def _number(text: str) -> int:
    """Returns a number above 0 that a metric shows exactly."""
    return 1 + int(hashlib.sha256(text.encode()).hexdigest()[:13], 16)


class Record(msgspec.Struct, frozen=True):
    """What an engine, or a server of ``shared``, says of itself in ``engines/``.

    Attributes:
        tokens: The last that all its engines have seen.
        keeps_kv: Whether a reset from outside may leave KV in vLLM's own cache.
    """

    host: str = "an unknown host"
    process_id: int = 0
    tokens: Tokens = Tokens("", "")
    keeps_kv: bool = False

    @classmethod
    def own(cls, tokens: Tokens, *, keeps_kv: bool) -> "Record":
        return cls(socket.gethostname(), os.getpid(), tokens, keeps_kv)

    def __str__(self) -> str:
        return f"process {self.process_id} on {self.host}"


def _own_processes() -> str:
    """Returns a hash of the boot, the container and the user for which a process id holds."""
    with contextlib.suppress(OSError):
        if os.readlink("/proc/self") == str(os.getpid()):
            boot = Path("/proc/sys/kernel/random/boot_id").read_text()
            whole = f"{boot} {os.readlink('/proc/self/ns/pid')} {os.geteuid()}"
            return hashlib.sha256(whole.encode()).hexdigest()[:16]
    return secrets.token_hex(8)


def _has_ended(record_path: str) -> bool:
    """Returns whether this process can see that a record's process has ended."""
    found = _RECORD.fullmatch(record_path)
    return found is not None and found[1] == _own_processes() and not _runs(int(found[2]))


def _runs(process_id: int) -> bool:
    try:
        state = Path(f"/proc/{process_id}/stat").read_bytes().rpartition(b")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return state != b"Z"


def new_record_path(namespace: bytes) -> str:
    """The name says whose record it is, because a killed engine cannot mend a damaged one."""
    return f"{ENGINES}/{namespace.hex()}-{_own_processes()}-{os.getpid()}-{secrets.token_hex(4)}"


def namespace_of(record_path: str) -> str:
    return record_path.removeprefix(f"{ENGINES}/").partition("-")[0]


def record_times(objects: Objects) -> dict[str, float]:
    """Returns when each record was last renewed, by the storage's clock."""
    return {path: at for path, at in objects.modified_s(ENGINES).items() if _RECORD.fullmatch(path)}


def living_records(objects: Objects, now_s: float, namespace: str = "") -> dict[str, Record]:
    """Returns the records of the engines that may run, by path. ``now_s`` is the storage's time."""
    records = {}
    for path, renewed_s in record_times(objects).items():
        is_recent = now_s < renewed_s + DEAD_S
        if is_recent and namespace in ("", namespace_of(path)) and not _has_ended(path):
            with contextlib.suppress(FileNotFoundError):
                records[path] = _read_record(objects, path)
    return records


def _read_record(objects: Objects, path: str) -> Record:
    try:
        return msgspec.json.decode(objects.get(path), type=Record)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return Record()


class Reset:
    """Replaces the token ``name``, which ends the epochs that depend on it. Raises ``OSError``."""

    def __init__(self, objects: Objects, name: str) -> None:
        self._objects, self._name = objects, name
        self._before, token = read_token(objects, name), secrets.token_hex(16)
        objects.put(f"{FOLDER}/{name}", token.encode(), is_durable=True)
        self._written_s = time.monotonic()
        self._tokens = {token}  # An engine may skip this reset for a later one.

    def await_engines(self, give_up_s: float, own_path: str = "") -> list[Record]:
        """Returns the engines' records once all have the reset, except that at ``own_path``.

        Raises ``BackendError`` once ``time.monotonic()`` reaches ``give_up_s``.
        """
        objects, name = self._objects, self._name
        now_s = objects.modified_s(FOLDER).get(f"{FOLDER}/{name}", 0.0)
        time.sleep(max(0.0, self._written_s + LATE_S - time.monotonic()))
        while True:
            records = living_records(objects, now_s, "" if name == ALL else name)
            records.pop(own_path, None)
            self._tokens |= {read_token(objects, name)} - {self._before, ""}
            late = [one for one in records.values() if self._tokens.isdisjoint(one.tokens)]
            if not late:
                return list(records.values())
            if time.monotonic() + POLL_S > give_up_s:
                raise BackendError(
                    f"{' and '.join(sorted(map(str, late)))} did not confirm the reset, and may "
                    f"keep KV until the store is back there; an engine that was killed counts as "
                    f"ended after {DEAD_S / 60:g} minutes"
                )
            time.sleep(POLL_S)
