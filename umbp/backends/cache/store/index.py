# SPDX-License-Identifier: Apache-2.0
"""Finds the pack of a block by its tag, in 12 bytes a block and without a lock."""

import bisect
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from umbp.backends.cache.store.packs import Pack, Tags, tag_of, tags_in, tags_of

_POSITION_BITS: Final = 5
"""A *place* has the number of a pack, and in these bits a position in it. Place 0 is none."""

_RECENT_MIN: Final = 8192
_RECENT_SHARE: Final = 1 / 128
"""How large the run of recent tags may grow. Each new pack rewrites that run."""

_FEW: Final = 8
"""For fewer keys, numpy's calls cost more than they save."""

_Places = npt.NDArray[np.uint32]
_Stamps = npt.NDArray[np.int64]


class _Run(NamedTuple):
    """Tags in ascending order, with their places. Of equal tags, the last counts."""

    tags: Tags
    places: _Places


_EMPTY: Final = _Run(np.zeros(0, np.uint64), np.zeros(0, np.uint32))


class Index:
    """Maps tags to the newest pack that has them. One thread at a time may change it.

    A dictionary would take four times the memory, and hold the GIL for as long as it grows.

    Attributes:
        block_count: How many blocks the packs have, with duplicates.
    """

    def __init__(self) -> None:
        self.block_count = 0
        self._runs = _EMPTY, _EMPTY
        self._numbers: dict[str, int] = {}
        self._paths = [""]
        self._stamps: _Stamps = np.zeros(1, np.int64)  # By number. 0: no pack has it.
        # A number is free again once no run has it.
        self._removed: list[int] = []
        self._free: list[int] = []

    def has(self, keys: Sequence[bytes]) -> list[bool]:
        if len(keys) < _FEW:
            return [self._has(tag_of(key)) for key in keys]
        found: list[bool] = (self._find(tags_of(keys)) > 0).tolist()
        return found

    def locate(self, keys: Sequence[bytes]) -> list[tuple[str, int]]:
        """Returns, for each key, the path of its pack and its position there. The path may be "".

        A pack that is replaced meanwhile may give a wrong place.
        """
        places = self._find(tags_of(keys))
        paths = map(self._paths.__getitem__, (places >> _POSITION_BITS).tolist())
        return list(zip(paths, (places & (1 << _POSITION_BITS) - 1).tolist(), strict=True))

    def paths(self) -> list[str]:
        return list(self._numbers)

    def add(self, stamps_ms: dict[str, int]) -> None:
        """Adds packs, given by their paths."""
        if not (paths := sorted(stamps_ms)):
            return
        numbers = np.array([self._number(path) for path in paths], np.uint32)
        if len(self._paths) > len(self._stamps):
            self._stamps = np.pad(self._stamps, (0, len(self._paths)))
        tags, counts = tags_in(paths)
        self.block_count += len(tags)
        self._stamps[numbers] = [max(1, stamps_ms[path]) for path in paths]
        firsts = np.repeat(np.cumsum(counts) - counts, counts)
        positions = (np.arange(len(tags)) - firsts).astype(np.uint32)
        places = np.repeat(numbers << _POSITION_BITS, counts) | positions
        order = tags.argsort(kind="stable")
        tags, places = tags[order], places[order]
        is_newest = self._stamp_at(places) >= self._stamp_at(self._find(tags))
        main, recent = self._runs
        recent = self._merged(recent, _Run(tags[is_newest], places[is_newest]))
        self._runs = main, recent
        if len(recent.tags) > max(_RECENT_MIN, _RECENT_SHARE * len(main.tags)):
            self._runs = self._merged(main, recent), _EMPTY
            self._free, self._removed = self._free + self._removed, []

    def remove(self, path: str) -> None:
        """Ignores a pack that the index lacks."""
        if (number := self._numbers.pop(path, 0)) and (pack := Pack.parse(path)):
            self._stamps[number], self._paths[number] = 0, ""
            self._removed.append(number)
            self.block_count -= pack.block_count

    def _number(self, path: str) -> int:
        if not self._free:
            self._free.append(len(self._paths))
            self._paths.append("")
        number = self._numbers[path] = self._free.pop()
        self._paths[number] = path
        return number

    def _stamp_at(self, places: _Places) -> _Stamps:
        return self._stamps.take(places >> _POSITION_BITS)

    def _has(self, tag: int) -> bool:
        for tags, places in self._runs:
            at = bisect.bisect(tags.data, tag) - 1
            if at >= 0 and tags.item(at) == tag and self._stamps[places.item(at) >> _POSITION_BITS]:
                return True
        return False

    def _find(self, tags: Tags) -> _Places:
        places: _Places = np.zeros(len(tags), np.uint32)
        for run in self._runs:
            if len(run.tags):
                at = run.tags.searchsorted(tags, "right") - 1
                found = run.places[at]
                places = np.where(
                    (run.tags[at] == tags) & (self._stamp_at(found) > 0), found, places
                )
        return places

    def _merged(self, old: _Run, new: _Run) -> _Run:
        """Returns one run with the tags of both, less those of removed packs."""
        at = old.tags.searchsorted(new.tags, "right")
        tags, places = np.insert(old.tags, at, new.tags), np.insert(old.places, at, new.places)
        if not self._removed:
            return _Run(tags, places)
        is_kept = self._stamp_at(places) > 0
        return _Run(tags[is_kept], places[is_kept])
