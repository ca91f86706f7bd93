# SPDX-License-Identifier: Apache-2.0
"""Does to a store what another program might: damages and deletes, and keeps files of its own."""

import contextlib
import os
import random
import time
from pathlib import Path
from typing import Final

from umbp.backends.cache.store import bucket, folder, packs
from umbp.backends.cache.store.objects import FORMAT

_SMALL: Final = ("epochs", "engines", "rates", "manifests")
_MARK: Final = "mine"
"""Is in the name of each of the user's files."""


class StoreFiles:
    """The files below a ``store_url`` that is a folder. umbp may change them at any time."""

    def __init__(self, root: Path, own: str = f"{folder.NAME}{os.geteuid()}") -> None:
        self._root, self._own = root, f"{own}/{FORMAT}/"
        self._users: list[str] = []

    def pack_count(self) -> int:
        return len(self._of_umbp(packs.FOLDER))

    def add_users_files(self) -> None:
        """Puts old files beside umbp's folder, and into each folder that umbp cleans."""
        now = packs.path_at(int(1000 * time.time()))
        inside = (
            _MARK,
            *(f"{one}/{_MARK}" for one in (packs.FOLDER, *_SMALL)),
            *(f"{one}/{'0' * 32}.{_MARK}" for one in _SMALL),
            *(f"{one}-{_MARK}.tmp" for one in (packs.path_at(0), now)),
            f"{packs.path_at(0)}-0-65536-{'0' * 16}-AAAAAAAA.{_MARK}",
        )
        beside = (_MARK, f"packs/{_MARK}", self._own.replace(f"{FORMAT}/", _MARK))
        self._users = [*beside, *(self._own + one for one in inside)]
        for name in self._users:
            self._write(name, name.encode(), is_old=True)

    def lost_files(self) -> list[str]:
        """Returns the user's files that are gone or changed."""
        assert self._users
        return [name for name in self._users if self._read(name) != name.encode()]

    def damage(self, chance: random.Random, *, small: bool = False) -> None:
        """Overwrites, shortens or swaps every pack, or every other object."""
        last = b""
        for name in self._of_umbp(*_SMALL) if small else self._of_umbp(packs.FOLDER):
            if data := self._read(name):
                at = chance.randrange(len(data))
                flipped = data[:at] + bytes([data[at] ^ 0xFF]) + data[at + 1 :]
                other = b"[]" if small else last.ljust(len(data), b"\0")[: len(data)]
                self._write(name, chance.choice((flipped, data[:at], bytes(len(data)), other)))
                last = data

    def delete(self, *, small: bool = False) -> None:
        """Deletes every pack, or every other object."""
        for name in self._of_umbp(*_SMALL) if small else self._of_umbp(packs.FOLDER):
            self._delete(name)

    def _of_umbp(self, *folders: str) -> list[str]:
        names = (name for one in folders for name in self._names(self._own + one))
        return sorted(name for name in names if _MARK not in name and not name.endswith(".tmp"))

    def _names(self, below: str) -> list[str]:
        found = os.walk(self._root / below)
        return [
            os.path.relpath(f"{at}/{one}", self._root) for at, _, names in found for one in names
        ]

    def _read(self, name: str) -> bytes | None:
        with contextlib.suppress(FileNotFoundError):
            return (self._root / name).read_bytes()
        return None

    def _write(self, name: str, data: bytes, *, is_old: bool = False) -> None:
        if not is_old:
            with contextlib.suppress(FileNotFoundError), (self._root / name).open("r+b") as file:
                file.write(data)
                file.truncate()
            return
        for parent in reversed(Path(name).parents):
            (self._root / parent).mkdir(0o700, exist_ok=True)
        (self._root / name).write_bytes(data)
        os.utime(self._root / name, (0, 0))

    def _delete(self, name: str) -> None:
        (self._root / name).unlink(missing_ok=True)


class BucketFiles(StoreFiles):
    """The same in the bucket of an ``S3Server``, for a process beside it."""

    def __init__(self, server) -> None:
        super().__init__(Path(), bucket.NAME)
        self._server = server

    def add_users_files(self) -> None:
        def add() -> list[str]:
            StoreFiles.add_users_files(self)
            return self._users

        self._users = self._server.call(add)

    def pack_count(self) -> int:
        return self._server.call(super().pack_count)

    def lost_files(self) -> list[str]:
        return self._server.call(super().lost_files)

    def damage(self, chance: random.Random, *, small: bool = False) -> None:
        self._server.call(lambda: StoreFiles.damage(self, chance, small=small))

    def delete(self, *, small: bool = False) -> None:
        self._server.call(lambda: StoreFiles.delete(self, small=small))

    @property
    def _bucket(self):
        from obstore.store import S3Store

        return S3Store.from_url(self._server.url, client_options={"allow_http": True})

    def _names(self, below: str) -> list[str]:
        return [one["path"] for one in self._bucket.list(below).collect()]

    def _read(self, name: str) -> bytes | None:
        with contextlib.suppress(FileNotFoundError):
            return bytes(self._bucket.get(name).bytes())
        return None

    def _write(self, name: str, data: bytes, *, is_old: bool = False) -> None:
        self._bucket.put(name, data)

    def _delete(self, name: str) -> None:
        self._bucket.delete(name)
