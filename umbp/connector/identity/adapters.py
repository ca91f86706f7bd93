# SPDX-License-Identifier: Apache-2.0
"""Identifies LoRA adapters by their content.

vLLM's block hashes cover only an adapter's name and path. Workers load an adapter after the first
lookup, so the scheduler reads the files itself, and hashes the request's blocks again. It tells the
workers what it has read, and they compare this with what they load (``changes``).
"""

import functools
import hashlib
import logging
import secrets
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.connector.identity.files import files_digest, files_in
from umbp.connector.vllm_compat import running
from umbp.threads import executor

logger = logging.getLogger(__name__)

_FILES: Final = ("adapter_*", "new_embeddings.*")
_WAIT_S: Final = 0.002
"""How long the scheduler waits for a look at the files, at most once in each step."""

_READERS: Final = 4
_ADAPTERS_KEPT: Final = 4096

_Versions = tuple[tuple[Path, int, int, int, int], ...]


class AdapterFiles:
    """Fingerprints adapters. Without ``by_content``, it reads only the sizes and times of files."""

    def __init__(self, *, by_content: bool) -> None:
        self._by_content = by_content
        self._folders: dict[tuple[int, str], Path] = {}

    def identify(self, adapter: Any, *, ask_hub: bool) -> str | None:
        """Returns the fingerprint for a ``LoRARequest``, or None if its files cannot be read.

        Without ``ask_hub``, uses the folder of the last call, or else the adapter's path.
        """
        if not running.adapter_has_files(adapter):
            return None
        key = adapter.lora_int_id, adapter.lora_path
        try:
            self._folders.setdefault(key, Path(adapter.lora_path).expanduser())
            if ask_hub:
                self._folders[key] = running.adapter_folder(adapter.lora_path)
            versions = _versions(self._folders[key])
            if not versions:
                return None
            found = _content(versions) if self._by_content else str(versions)
        except Exception as error:  # A hub's client may raise anything. vLLM will report it.
            logger.debug("adapter %s cannot be read: %s", adapter.lora_path, error)
            return None
        return hashlib.sha256(f"{found}{adapter.is_3d_lora_weight}".encode()).hexdigest()[:32]


def _versions(folder: Path) -> _Versions:
    found = ((file, file.stat()) for file in files_in(folder, _FILES))
    return tuple(
        (file, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
        for file, stat in found
    )


@functools.lru_cache(_ADAPTERS_KEPT)
def _content(versions: _Versions) -> str:
    return files_digest(file for file, *_ in versions)


@attrs.define(eq=False)
class Reading:
    """The content of a request's adapter. None once the request's hashes cover it."""

    content: Future[str | None] | None


class AdapterHashes:
    """Puts the content of adapters into block hashes, in the scheduler.

    In a private pool, the first adapter at each path keeps vLLM's hashes, which costs no time.
    """

    def __init__(self, *, is_lasting: bool) -> None:
        self._is_lasting = is_lasting
        self._files = AdapterFiles(by_content=is_lasting)
        self._readers = executor(_READERS, "umbp-adapter")
        self._reading: dict[tuple[int, str], Future[str | None]] = {}
        self._may_wait = True
        self._first_at: dict[str, str] = {}
        self._contents: dict[int, str] = {}
        self._untold: list[tuple[int, str]] = []

    def add(self, request: Any) -> Reading:
        """Begins to identify the adapter of a new request."""
        adapter = request.lora_request
        key = adapter.lora_int_id, adapter.lora_path
        reading = self._reading.get(key)
        if reading is None or reading.done():
            ask_hub = self._is_lasting and (reading is None or adapter.load_inplace)
            reading = self._reading[key] = self._readers.submit(
                self._files.identify, adapter, ask_hub=ask_hub
            )
        if self._may_wait:
            self._may_wait = bool(wait([reading], _WAIT_S).done)
        own = Reading(reading)
        self.is_ready(request, own, gives_up=False)
        return own

    def is_ready(self, request: Any, reading: Reading, *, gives_up: bool) -> bool:
        """Returns whether vLLM has just searched its own cache with the request's final hashes."""
        content = reading.content
        if content is not None and (content.done() or gives_up):
            reading.content = None
            self._hash(request, content.result() if content.done() else None)
        return content is None

    def _hash(self, request: Any, content: str | None) -> None:
        adapter = request.lora_request
        known = self._contents.get(adapter.lora_int_id)
        if content is None:
            # The workers may still have the adapter. No other engine knows a random name.
            content = known or secrets.token_hex(16)
        elif content != known or adapter.load_inplace:
            self._untold.append((adapter.lora_int_id, content))
        self._contents[adapter.lora_int_id] = content
        if self._is_lasting or self._first_at.setdefault(adapter.lora_path, content) != content:
            running.hash_with_adapter(request, content)

    def end_step(self) -> list[tuple[int, str]]:
        """Returns the id and content of each adapter that is new, or that vLLM loads again."""
        untold, self._untold, self._may_wait = self._untold, [], True
        return untold

    def close(self) -> None:
        self._readers.shutdown(wait=False, cancel_futures=True)
