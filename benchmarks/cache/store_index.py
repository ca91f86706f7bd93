# SPDX-License-Identifier: Apache-2.0
"""Measures a new replica's start on a large store, its index's memory and its lookups."""

import gc
import os
import time
import tracemalloc
from pathlib import Path
from typing import Final

from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.store import epochs, packs
from umbp.backends.cache.store.folder import Folder
from umbp.backends.cache.store.objects import FORMAT
from umbp.backends.cache.store.tier import StoreShare, StoreTier
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.disk_state import DiskState
from umbp.errors import ConfigError
from umbp.keys import KeySpace

_BLOCK_BYTES: Final = 2 << 20
_PROMPT_BLOCKS: Final = 6250
"""A block of Llama 8B, and 100,000 of its tokens."""

_PACK_MS: Final = 40
"""Four replicas write a pack this often."""

_SETTLE_S: Final = 2.0
"""After its first listing, a pool looks through all packs once more, for dead namespaces."""

_NAMESPACE: Final = bytes(16)


def _fill(folder: Folder, size_tb: float) -> list[bytes]:
    """Makes the packs as sparse files, and returns the keys of one long prompt."""
    for name in (epochs.ALL, _NAMESPACE.hex()):
        epochs.Reset(folder, name)
    epoch = epochs.Tokens.read(folder, _NAMESPACE).epoch
    scope = KeySpace(_NAMESPACE).prefix(epoch=epoch, group_index=0, rank=0)
    count, now_ms = packs.blocks_per_pack(_BLOCK_BYTES), int(1000 * time.time())
    prompt: list[bytes] = []
    for age in range(round(size_tb * 1e12 / packs.PACK_BYTES)):
        keys = [scope + os.urandom(32) for _ in range(count)]
        prompt += keys[: _PROMPT_BLOCKS - len(prompt)]
        pack = packs.Pack.of(keys, _BLOCK_BYTES, 0, now_ms - age * _PACK_MS)
        (file := folder.path / FORMAT / pack.path).parent.mkdir(parents=True, exist_ok=True)
        with file.open("wb") as opened:
            opened.truncate(pack.size_bytes)
    return prompt


def _start(folder: Folder) -> StoreTier:
    host = LocalManager(_BLOCK_BYTES)
    tier = StoreTier(StoreShare("", folder, 1 << 60), host, memoryview(bytearray(_BLOCK_BYTES)))
    tier.serve(_NAMESPACE)
    while not tier.counts()[DiskState.OK.gauge]:
        time.sleep(0.01)
    return tier


def measure(url: StoreUrl, size_tb: float) -> str:
    """Returns one line for a store of this size, which it makes in an empty folder."""
    if url.bucket:
        raise ConfigError("--listed-tb needs a folder; give the flag no sizes")
    prompt = _fill(folder := Folder(Path(url.path)), size_tb)
    begun_s = time.perf_counter()
    tier = _start(folder)
    start_s, lookups_s = time.perf_counter() - begun_s, []
    time.sleep(_SETTLE_S)
    for _ in range(9):
        begun_s = time.perf_counter()
        found = sum(tier.contains(prompt))
        lookups_s.append(time.perf_counter() - begun_s)
    tier.close(1.0)
    tracemalloc.start()
    tier = _start(folder)
    gc.collect()
    kept_bytes, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    tier.close(1.0)
    return (
        f"{size_tb:g} TB listed: a replica starts in {start_s:.1f} s; its index takes "
        f"{kept_bytes / 1e6:.0f} MB, at most {peak_bytes / 1e6:.0f}; it finds {found:,} blocks in "
        f"{1000 * sorted(lookups_s)[4]:.1f} ms"
    )
