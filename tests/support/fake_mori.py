# SPDX-License-Identifier: Apache-2.0
"""Simulates MORI's client, with the rules that we have observed in MORI 1.2.4.

A call that breaks a rule fails the test.
"""

import contextlib
import ctypes
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np


class FakeMori:
    """A ``UMBPClient`` that keeps objects in a dict and copies through real addresses."""

    def __init__(self, config: Any) -> None:
        if config.dram.capacity_bytes > 1 << 40:
            raise RuntimeError("PoolClient::Init() failed")
        self.config = config
        self.objects: dict[str, bytes] = {}
        self.registered: list[tuple[int, int, str, int]] = []
        self.puts: list[list[str]] = []
        self.gets: list[list[str]] = []
        self.refusals: dict[str, int] = {}
        self.moves_bytes = True
        self.lock = threading.Lock()
        self.running: list[str] = []
        self.call_takes_s = 0.0

    @contextlib.contextmanager
    def call(self, kind: str) -> Iterator[None]:
        """A put alone, or gets together, as a pool that evicts inside puts needs it."""
        with self.lock:
            self.running.append(kind)
            assert kind == "get" or len(self.running) == 1, self.running
            assert "put" not in self.running[:-1], self.running
        time.sleep(self.call_takes_s)
        try:
            yield
        finally:
            with self.lock:
                self.running.remove(kind)

    def register_memory(self, address: int, size: int, location: str, device: int) -> bool:
        self.registered.append((address, size, location, device))
        return size > 0

    def batch_exists(self, names: Sequence[str]) -> list[bool]:
        return [name in self.objects for name in names]

    def batch_put_ranges_from_ptr(
        self,
        names: Sequence[str],
        sizes: Sequence[int],
        pointers: Sequence[Sequence[int]],
        lengths: Sequence[Sequence[int]],
        offsets: Sequence[Sequence[int]],
    ) -> list[bool]:
        self.puts.append(list(names))
        assert len(set(names)) == len(names), "the same key twice in one call"
        with self.call("put"):
            return self._put(names, sizes, pointers, lengths, offsets)

    def _put(self, names: Any, sizes: Any, pointers: Any, lengths: Any, offsets: Any) -> list[bool]:
        answers = []
        for name, size, froms, counts, ats in zip(
            names, sizes, pointers, lengths, offsets, strict=True
        ):
            assert name not in self.objects, "a put of a key that exists"
            assert all(type(number) is int for number in (*froms, *counts, *ats))
            assert ats == np.cumsum([0, *counts[:-1]]).tolist()
            assert sum(counts) == size
            refused = self.refusals.get(name, 0)
            self.refusals[name] = max(0, refused - 1)
            if not refused:
                self.objects[name] = b"".join(map(ctypes.string_at, froms, counts))
            answers.append(not refused)
        return answers

    def batch_get_ranges_into_ptr(
        self,
        names: Sequence[str],
        pointers: Sequence[Sequence[int]],
        lengths: Sequence[Sequence[int]],
        offsets: Sequence[Sequence[int]],
    ) -> list[bool]:
        self.gets.append(list(names))
        with self.call("get"):
            for name, tos, counts, ats in zip(names, pointers, lengths, offsets, strict=True):
                if name in self.objects and self.moves_bytes:
                    for to, count, at in zip(tos, counts, ats, strict=True):
                        ctypes.memmove(to, self.objects[name][at : at + count], count)
        return self.batch_exists(names)
