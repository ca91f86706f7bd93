# SPDX-License-Identifier: Apache-2.0
"""Gets back the lines that a program wrote, however they were compressed, encoded or wrapped."""

import bz2
import codecs
import contextlib
import gzip
import io
import lzma
import os
import re
import sys
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from umbp.sizing.log import BadLog, Notes
from umbp.text_files import encoding_of

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

LINE_CHARS_MAX: Final = 256 << 20
"""vLLM logs about 12 MiB for a prompt of a million tokens."""

STANDARD_INPUT: Final = Path("-")

NumberedLine = tuple[int, str]

_DECOMPRESSORS: Final[dict[bytes, Callable[[io.BufferedIOBase], io.BufferedIOBase]]] = {
    b"\x1f\x8b": lambda stream: gzip.GzipFile(fileobj=stream),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ": cast(Any, lzma.LZMAFile),
    b"\x28\xb5\x2f\xfd": zstd.ZstdFile,
}
_DAMAGED: Final = (OSError, zlib.error, lzma.LZMAError, zstd.ZstdError, zipfile.BadZipFile)
_OTHER_FILES: Final = {
    (0, b"PAR1"): "is a Parquet file; export it as CSV or JSON Lines",
    (0, b"\xd0\xcf\x11\xe0"): "is a workbook; save it as CSV",
    (257, b"ustar\0"): "is a tar archive; run tar -xOf FILE | umbp size -",
    (257, b"ustar  \0"): "is a tar archive; run tar -xOf FILE | umbp size -",
}
_CRI: Final = re.compile(r"\d{4}-\S+ (stdout|stderr) ([PF])(?: |$)")
"""containerd and CRI-O begin each line like this. P marks a part of a longer line."""


def read_lines(path: Path, notes: Notes) -> Iterator[NumberedLine]:
    """Yields each line of a file or of standard input, without its end. Raises ``BadLog``."""
    return _unwrapped(_file_lines(path, notes))


def too_long(number: int) -> BadLog:
    return BadLog(
        f"line {number} is longer than {LINE_CHARS_MAX >> 20} MiB; write one request in each line"
    )


def _file_lines(path: Path, notes: Notes) -> Iterator[NumberedLine]:
    number = 0
    try:
        with contextlib.ExitStack() as files:
            text = _open_text(path, files)
            while line := text.readline(LINE_CHARS_MAX + 1):
                number += 1
                if len(line) > LINE_CHARS_MAX and not line.endswith("\n"):
                    raise too_long(number)
                # Joined files have byte order marks inside, and a crash leaves zeros.
                yield number, line.strip("\n\ufeff\0\x1a").replace("\xa0", " ")
    except EOFError:
        notes.warn(f"the compressed file is cut off after line {number}")
    except _DAMAGED as error:
        raise BadLog(f"cannot be read: {getattr(error, 'strerror', None) or error}") from error


class _Sniffed(io.RawIOBase):
    """A stream whose first bytes are known in advance. A pipe cannot go back to them."""

    def __init__(self, stream: io.BufferedIOBase) -> None:
        self._stream = stream
        self.head = self._unread = stream.read(265)

    def readable(self) -> bool:
        return True

    def readinto(self, target: Any) -> int:
        data = self._unread[: len(target)] or self._stream.read1(len(target))
        self._unread = self._unread[len(data) :]
        target[: len(data)] = data
        return len(data)


def _open_text(path: Path, files: contextlib.ExitStack) -> io.TextIOWrapper:
    if path == STANDARD_INPUT:
        file = cast(io.BufferedIOBase, sys.stdin.buffer)
    else:
        file = files.enter_context(Path(os.path.expanduser(path)).open("rb"))  # noqa: SIM115
    stream = _Sniffed(file)
    if stream.head.startswith(b"PK\3\4"):
        archive = file if file.seekable() else io.BytesIO(stream.readall())
        stream = _Sniffed(files.enter_context(_only_member(archive)))
    for magic, decompress in _DECOMPRESSORS.items():
        if stream.head.startswith(magic):
            stream = _Sniffed(files.enter_context(decompress(io.BufferedReader(stream))))
    for (offset, magic), problem in _OTHER_FILES.items():
        if stream.head.startswith(magic, offset):
            raise BadLog(problem)
    # Not "replace", which would make different ids in Latin-1 equal.
    return io.TextIOWrapper(io.BufferedReader(stream), encoding_of(stream.head), "umbp.latin-1")


def _as_latin_1(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return error.object[error.start : error.end].decode("latin-1"), error.end


codecs.register_error("umbp.latin-1", _as_latin_1)


def _only_member(file: io.BufferedIOBase) -> io.BufferedIOBase:
    try:
        archive = zipfile.ZipFile(file)
        names = [name for name in archive.namelist() if not re.search("^__MACOSX/|/$", name)]
        if "[Content_Types].xml" in names or "mimetype" in names:
            raise BadLog("is a workbook; save it as CSV")
        if len(names) != 1:
            raise BadLog(f"is a ZIP archive of {len(names)} files; unpack it, and name one")
        return cast(io.BufferedIOBase, archive.open(names[0]))
    except (RuntimeError, ValueError) as error:  # A password, or an unknown compression.
        raise BadLog(f"cannot be read: {error}") from error


class _DockerLine(msgspec.Struct):
    """A line of Docker's JSON log. If ``log`` has no line end, the next line continues it."""

    log: str
    stream: str


def _unwrapped(lines: Iterable[NumberedLine]) -> Iterator[NumberedLine]:
    """Unwraps the lines of containers, and joins those that were split after 16 KiB."""
    unfinished: dict[str, tuple[int, io.StringIO]] = {}
    for number, line in lines:
        piece = _container_piece(line)
        if piece is None:
            yield number, line
            continue
        stream, text, is_last = piece
        first, whole = unfinished.setdefault(stream, (number, io.StringIO()))
        whole.write(text)
        if whole.tell() > LINE_CHARS_MAX:
            raise too_long(first)
        if is_last:
            del unfinished[stream]
            yield first, whole.getvalue().rstrip("\r\n")
    for first, whole in unfinished.values():
        yield first, whole.getvalue()


def _container_piece(line: str) -> tuple[str, str, bool] | None:
    """Returns (stream, text, whether it ends a line), or None if the line is not a container's."""
    if found := _CRI.match(line):
        return found[1], line[found.end() :], found[2] == "F"
    if '"log"' in line:
        with contextlib.suppress(msgspec.MsgspecError, RecursionError):
            docker = msgspec.json.decode(line, type=_DockerLine)
            # Collectors of logs keep this form, but drop the line ends.
            is_last = docker.log.endswith("\n") or (
                docker.log.endswith((".", "}")) and len(docker.log.encode()) < 16_000
            )
            return docker.stream, docker.log, is_last
    return None
