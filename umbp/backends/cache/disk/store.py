# SPDX-License-Identifier: Apache-2.0
"""Keeps the objects of one pool in segments, within a capacity.

A new object takes the slot of an evicted one, so eviction copies nothing. Objects move only if the
mix of sizes changes or the capacity shrinks: a segment then fills its gaps from its end.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import attrs
import numpy as np
import numpy.typing as npt

from umbp.backends.cache.base import EVICTIONS_KEPT_MAX
from umbp.backends.cache.disk import formats, segments
from umbp.backends.cache.disk.folder import FULL
from umbp.backends.cache.disk.formats import HEADER_BYTES, NO_PARENT, Shape, id_of, padded
from umbp.backends.cache.disk.gaps import Gaps
from umbp.backends.cache.disk.index import DiskIndex, Location
from umbp.backends.cache.disk.segments import DataIO, Entry, Segment, new_pages
from umbp.backends.cache.disk.survey import are_in, epochs
from umbp.backends.cache.disk.times import UseTimes
from umbp.errors import BackendError
from umbp.keys import PREFIX_BYTES

_SEGMENT_BYTES_MAX: Final = 1 << 30
_SEGMENT_SLOTS_MAX: Final = 8192
"""The most slots in a segment. Work on all records of one segment stops other threads."""
_SEGMENTS_MIN: Final = 16

_EVICTIONS_PER_SEGMENT: Final = 4
"""How many evictions free one segment's size. Each frees many objects, so that later writes find
adjacent slots."""

_STRANDED_SHARE_MAX: Final = 0.03
"""The share of the capacity that may be free in segments of other shapes, beyond their
``Gaps.reserve_count``. Above it, those segments shrink."""

_MOVED_AT_START_BYTES_MAX: Final = 4 << 30
"""The excess over the capacity above which ``open`` deletes whole segments, and not only the ends
of prompts."""

_Condition = Callable[[formats.Records], npt.NDArray[np.bool_]]


class Damaged(BackendError):
    """An object has wrong bytes, or its file is too short or missing. No other error is damage."""

    def __init__(self, segment: Segment, reason: str) -> None:
        super().__init__(f"an object in {segment.data_path} is lost: {reason}")
        self.segment = segment


@attrs.define(eq=False)
class Reservation:
    """The disk slots that ``SegmentStore.reserve`` has set aside for one write.

    Attributes:
        parts: For each run of slots, its segment, the slots, and which of the objects they get.
        filled_count: How many of these runs ``fill`` has written.
    """

    keys: Sequence[bytes]
    records: formats.Records
    parent_id: int
    parts: list[tuple[Segment, range, slice]] = attrs.field(factory=list)
    filled_count: int = 0

    @property
    def count(self) -> int:
        """How many of the objects have a slot."""
        return self.parts[-1][2].stop if self.parts else 0


class SegmentStore:
    """Writes, reads and evicts the objects of one pool in segment files.

    Any thread may call ``read`` and ``fill``; one thread does all else. Buffers must begin on a
    page, and be padded to whole pages. Long work calls ``on_progress``. A call that raises
    ``OSError`` loses no object by it, and may be repeated.

    A pool of several ranks spreads its segments evenly over ``folder`` and ``other_folders``. So
    each rank has about its share of the files if it gets a pool of its own later.

    Attributes:
        capacity_bytes: Limit for all files together. A change takes effect at the next write.
        gone: The keys of objects that were evicted or lost.
        evicted_count, damaged_count: How many gave way to a write, and how many were damaged.
        written_bytes: The size of all slots that were written, also to move an object.
        unread: The sizes of the segments that ``open`` could not read. They stay as they are.
        is_volume_full: Whether to evict an object that must move if the volume refuses its copy.
    """

    def __init__(
        self,
        folder: Path,
        capacity_bytes: int,
        on_progress: Callable[[], None] = lambda: None,
        other_folders: Sequence[Path] = (),
    ) -> None:
        self.capacity_bytes = capacity_bytes
        self.used_bytes = self.written_bytes = 0
        self.index = DiskIndex()
        self.gone: deque[bytes] = deque(maxlen=EVICTIONS_KEPT_MAX)
        self.evicted_count = self.damaged_count = 0
        self.unread: dict[Path, int] = {}
        self.is_volume_full = False
        self._folders = [folder, *other_folders]
        self._on_progress = on_progress
        self._io = DataIO()
        self._gaps: defaultdict[Shape, Gaps] = defaultdict(Gaps)
        self._growing: dict[Shape, list[Segment]] = {}
        # Segments of other formats go before anything else, the last of this list first.
        self._read_only: list[Segment] = []
        self._times = UseTimes(self.index, on_progress)
        self._last_number = 0

    @property
    def segment_bytes(self) -> int:
        """The size that a new segment may grow to."""
        return min(_SEGMENT_BYTES_MAX, self.capacity_bytes // _SEGMENTS_MIN // len(self._folders))

    @property
    def io(self) -> DataIO:
        return self._io

    def forget(self) -> None:
        """Forgets all files, because another engine may change them. ``open`` may follow."""
        self.index.clear()
        self.used_bytes, self.unread = 0, {}
        self._gaps, self._growing, self._read_only = defaultdict(Gaps), {}, []

    def open(self) -> None:
        """Finds what earlier processes have left. Evicts only if that exceeds the capacity."""
        if not self.index.segments:
            stems = [stem for folder in self._folders for stem in segments.stems(folder)]
            found, unread = [], {}
            for stem in stems:
                try:
                    found.append(self._numbered(Segment.open(stem, self._slots_max)))
                except OSError:
                    unread[stem] = segments.file_bytes(stem)
                self._on_progress()
            self.index.load(found)
            self._last_number = max((int(stem.name) for stem in stems), default=0)
            self.unread, self.used_bytes = unread, sum(unread.values())
            for segment in reversed(found):
                self._count_in(segment)
        self._fit()

    def open_next(self) -> None:
        """Tries again to read the next segment in ``unread``, and adds its objects to the index.

        After the last one, it evicts down to the capacity. Raises ``OSError``.
        """
        stem = next(iter(self.unread))
        self.unread[stem] = self.unread.pop(stem)
        segment = self._numbered(Segment.open(stem, self._slots_max))
        self.used_bytes -= self.unread.pop(stem)
        self.index.segments[segment.number] = segment
        for slot in segment.used_slots():
            if self.index.find(segment.ids.item(slot)):
                segment.clear(slot)
            else:
                self.index.add(segment, [slot])
        self._count_in(segment)
        self._fit()

    def _numbered(self, segment: Segment) -> Segment:
        """Adds the folder to a segment's number, because folders have files of equal names."""
        folders = self._folders
        segment.number = segment.number * len(folders) + folders.index(segment.data_path.parent)
        return segment

    def _count_in(self, segment: Segment) -> None:
        self.used_bytes += segment.size_bytes
        self._times.note(segment)
        if segment.is_writable:
            self._gaps[segment.shape].update(segment)
        else:
            self._read_only.append(segment)

    def _fit(self) -> None:
        """Evicts down to the capacity, once all segments are read and the oldest objects known."""
        if self.unread:
            return
        self._read_only.sort(key=Segment.written_s, reverse=True)
        # Format 1 did not count its index files. A full disk of that format must open whole.
        if self.used_bytes - sum(map(Segment.index_bytes, self._read_only)) > self.capacity_bytes:
            for segment in sorted(self.index.segments.values(), key=Segment.written_s):
                if self.used_bytes > self.capacity_bytes + _MOVED_AT_START_BYTES_MAX:
                    self._drop(segment)
            self._make_room(Shape.of(0), 0)

    def shrink(self) -> None:
        """Evicts the least recently used objects, until the files fit the capacity."""
        if not self.unread:
            count_before = self.index.object_count
            self._make_room(Shape.of(0), 0)
            self.evicted_count += count_before - self.index.object_count

    def write(  # noqa: PLR0913 - the fields of their records
        self,
        keys: Sequence[bytes],
        objects: Sequence[memoryview],
        object_bytes: int,
        parent: bytes | None = None,
        used_ns: int = 0,
        are_linked: bool = True,
    ) -> int:
        """Writes consecutive blocks of a prompt, none of which is here. Returns how many fit.

        After an ``OSError``, the first ones may be stored. ``used_ns`` is the time of their last
        use, by default now. They displace nothing that was used later. If they ``are_linked``,
        each keeps the one before it from eviction.
        """
        reservation = self.reserve(keys, object_bytes, parent, used_ns, are_linked)
        try:
            self.fill(reservation, objects)
        finally:
            self.finish(reservation)
        return reservation.count

    def reserve(
        self,
        keys: Sequence[bytes],
        object_bytes: int,
        parent: bytes | None,
        used_ns: int,
        are_linked: bool,
    ) -> Reservation:
        """Begins a ``write``: evicts as needed, and reserves slots for the objects that fit.

        ``finish`` must follow. See ``write`` for the arguments.
        """
        shape = Shape.of(object_bytes, max(map(len, keys)))
        parent_id = NO_PARENT if parent is None else id_of(parent)
        ids = list(map(id_of, keys))
        parents = [parent_id, *ids] if are_linked else [NO_PARENT] * len(ids)
        used_ns = self._times.stamp(used_ns)
        rows = [
            (used_ns, 0, id_, before, b"", len(key), key)
            for id_, before, key in zip(ids, parents, keys, strict=False)
        ]
        reservation = Reservation(keys, np.array(rows, shape.record_type), parent_id)
        self.index.retain(parent_id)  # A prompt must not displace its own beginning.
        try:
            count_before = self.index.object_count
            count = self._make_room(shape, len(keys), used_ns)
            self.evicted_count += count_before - self.index.object_count
            while (first := reservation.count) < count:
                segment, run = self._find_slots(shape, count - first, self.index.find(parent_id))
                segment.reserved.update(slots := run[: count - first])
                self._gaps[shape].update(segment)
                reservation.parts.append((segment, slots, slice(first, first + len(slots))))
        except OSError:
            self.finish(reservation)
            raise
        return reservation

    def fill(self, reservation: Reservation, objects: Sequence[memoryview]) -> None:
        """Writes the objects into their slots. Nothing finds them before ``finish``."""
        for segment, slots, part in reservation.parts:
            checksums = map(formats.checksum, reservation.keys[part], objects[part])
            reservation.records["checksum"][part] = list(checksums)
            segment.fill(self._io, slots.start, objects[part])
            reservation.filled_count += 1

    def finish(self, reservation: Reservation) -> None:
        """Adds the objects that ``fill`` has written, and takes the other slots back."""
        records, left = reservation.records, deque(reservation.parts)
        records["crc"] = formats.crcs(records)
        for segment, slots, _ in left:
            segment.reserved.difference_update(slots)
        try:
            for segment, slots, part in reservation.parts[: reservation.filled_count]:
                self.written_bytes += len(slots) * segment.shape.disk_bytes
                segment.record(slots.start, records[part])
                self.index.add(segment, list(slots))
                left.popleft()
        finally:
            self.index.release(reservation.parent_id)
            unused = dict.fromkeys(segment for segment, _, _ in left)
            for segment in unused:
                self._gaps[segment.shape].update(segment)  # A call below may fail.
            for segment in unused:
                if not segment.reserved:
                    self._trim(segment)

    def read(self, keys: Sequence[bytes], targets: Sequence[memoryview], object_bytes: int) -> None:
        """Reads objects. Raises ``Damaged``, ``OSError``, or ``BackendError`` if one is gone."""
        entries = [self._entry(key, object_bytes) for key in keys]
        while True:
            try:
                return self._read_entries(entries, targets)
            except (Damaged, OSError):
                # Nothing is damaged if the writer has evicted or moved an object meanwhile.
                before, entries = entries, [self._entry(key, object_bytes) for key in keys]
                if entries == before:
                    raise

    def refresh(self, ids: Iterable[int], used_ns: int = 0) -> list[bool]:
        """Marks objects as used, by default now. That keeps the blocks before them, too.

        Returns, for each, whether the disk lacks it.
        """
        (ends, lacks), used_ns = self.index.ends(ids), used_ns and self._times.stamp(used_ns)
        # Where a store has named no parent, the times keep the order of the prompt.
        for number, (segment, slot) in enumerate(reversed(ends)):
            segment.used_ns[slot] = used_ns + number if used_ns else self._times.stamp()
        for segment, slots in _by_segment(ends).items():
            segment.save(slots)
        return lacks

    def verify(self, id_: int) -> bool:
        """Reads an object, and removes it if it is damaged. Returns False in that case."""
        if location := self.index.find(id_):
            entry = location[0].entry(location[1])
            try:
                self._read_entries([entry], [new_pages(entry.size_bytes)])
            except Damaged:
                self.damaged_count += 1
                self._remove([location])
                return False
        return True

    def drop_epoch(self, epoch: int, namespaces: Sequence[bytes] = ()) -> None:
        """Removes the objects of an epoch, in these namespaces or else in all."""
        self._drop_where(lambda some: (epochs(some) == epoch) & are_in(some, namespaces))

    def drop_older(self, time_ns: int, kept_epoch: int, namespaces: Sequence[bytes] = ()) -> None:
        """Removes the objects that were last used before a time, except those of one epoch.

        ``namespaces``, if there are any, limits the removal to them.
        """
        time_ns = self._times.stamp(time_ns)
        self._drop_where(
            lambda some: (
                (some["used_ns"] < time_ns)
                & (epochs(some) != kept_epoch)
                & are_in(some, namespaces)
            )
        )

    def evict_first(self, prefixes: Sequence[bytes]) -> None:
        """Lets the objects whose keys have these prefixes give way to all others."""
        wanted = np.array(prefixes, f"S{PREFIX_BYTES}")
        for segment, slots in self._where(
            lambda records: np.isin(records["key"].getfield(wanted.dtype), wanted)
        ):
            # Decades older, in the same order.
            self.index.backdate(segment, slots, segment.used_ns[slots] // 2)

    def _drop_where(self, condition: _Condition) -> None:
        for segment, slots in self._where(condition):
            self._remove(((segment, slot) for slot in slots), is_reported=False)
        self.index.oldest_leaf()  # Forgets the dropped leaves.

    def _where(self, condition: _Condition) -> Iterator[tuple[Segment, list[int]]]:
        for segment in list(self.index.segments.values()):
            self._on_progress()
            yield segment, np.flatnonzero((segment.ids != 0) & condition(segment.records)).tolist()

    def _entry(self, key: bytes, object_bytes: int) -> Entry:
        location = self.index.find(id_of(key))
        if location is None or (entry := location[0].entry(location[1])).key != key:
            raise BackendError("an object is no longer on disk")
        if entry.size_bytes != object_bytes:
            raise BackendError(
                f"an object on disk has {entry.size_bytes} bytes, not {object_bytes}"
            )
        return entry

    def _read_entries(self, entries: Sequence[Entry], targets: Sequence[memoryview]) -> None:
        """Reads adjacent objects in one call, and compares all checksums."""
        first = 0
        for end, (last, after) in enumerate(zip(entries, [*entries[1:], None], strict=True), 1):
            behind = last.offset + padded(last.size_bytes)
            if after is None or after.segment is not last.segment or after.offset != behind:
                try:
                    self._io.read(last.segment.data_path, targets[first:end], entries[first].offset)
                except OSError as error:
                    if last.segment.data_bytes() < behind:
                        raise Damaged(last.segment, "the file is too short or missing") from error
                    raise
                first = end
        for entry, target in zip(entries, targets, strict=True):
            if formats.checksum(entry.key, target, entry.segment.format) != entry.checksum:
                raise Damaged(entry.segment, "wrong checksum")

    def _make_room(self, shape: Shape, count: int, used_ns: float = math.inf) -> int:
        """Evicts or shrinks until ``count`` objects fit into the capacity. Returns how many fit.

        Objects used after ``used_ns`` stay, unless the files exceed the capacity. If the free slots
        are scattered, it evicts once more, so that gaps can merge.
        """
        gaps, has_evicted = self._gaps[shape], False
        while True:
            has_room = self._can_grow(shape, count - gaps.free_count)
            if has_room and (has_evicted or not self._is_scattered(shape, count)):
                return count
            self._on_progress()
            is_over = self.used_bytes > self.capacity_bytes
            leaf = self.index.oldest_leaf()
            can_evict = leaf is not None and (is_over or leaf[0].used_ns.item(leaf[1]) <= used_ns)
            if has_room and (self._read_only or not can_evict):
                return count
            if self._read_only:
                self._drop(self._read_only[-1])
            elif donor := self._donor(None if is_over else shape, can_evict=can_evict):
                self._shrink(donor)
            elif can_evict:
                self._remove(self._victims())
                has_evicted = has_room
            elif count:
                count -= 1
            else:
                return 0

    def _can_grow(self, shape: Shape, count: int) -> bool:
        """Returns whether the capacity allows ``count`` more slots of this shape."""
        new = max(0, count)
        size_bytes = new * shape.disk_bytes + -(-new // self._slots_max(shape)) * HEADER_BYTES
        return self.used_bytes + size_bytes <= self.capacity_bytes

    def _is_scattered(self, shape: Shape, count: int) -> bool:
        """Returns whether ``count`` objects would have to fill short gaps that may stay free."""
        gaps = self._gaps[shape]
        is_whole = gaps.has_run(count) or self._can_grow(shape, count)
        return not is_whole and gaps.free_count < gaps.reserve_count

    def _donor(self, needy: Shape | None, *, can_evict: bool) -> Segment | None:
        """Returns the segment that should shrink to make room for the shape ``needy``, or None.

        That is the emptiest segment of another shape. With ``can_evict``, segments shrink only if
        their free space exceeds ``_STRANDED_SHARE_MAX``. Without ``needy``, all shapes count.
        """
        others = {shape: gaps for shape, gaps in self._gaps.items() if shape != needy}
        keeps_reserve = can_evict and needy is not None
        stranded_bytes = sum(
            max(0, gaps.free_count - keeps_reserve * gaps.reserve_count) * shape.disk_bytes
            for shape, gaps in others.items()
        )
        if stranded_bytes <= can_evict * _STRANDED_SHARE_MAX * self.capacity_bytes:
            return None
        shares = {
            segment: count / segment.slot_count
            for gaps in others.values()
            for segment, count in gaps.free_counts.items()
            if not segment.reserved
        }
        return max(shares, key=shares.__getitem__, default=None)

    def _victims(self) -> Iterator[Location]:
        """Yields the objects of one eviction. The caller removes each before it takes the next."""
        share = 0.0
        while share * _EVICTIONS_PER_SEGMENT < 1 and (location := self.index.oldest_leaf()):
            share += 1 / self._slots_max(location[0].shape)
            yield location

    def _remove(self, locations: Iterable[Location], *, is_reported: bool = True) -> None:
        removed = []
        for segment, slot in locations:
            if is_reported:
                self.gone.append(segment.entry(slot).key)
            self.index.remove(segment, slot)
            removed.append((segment, slot))
        changed = _by_segment(removed)
        for segment, slots in changed.items():
            if segment.is_writable:
                segment.save(slots)
                self._gaps[segment.shape].update(segment)
            self._on_progress()
        for segment in changed:
            if not segment.ids.any():
                self._delete(segment)
                self._on_progress()

    def _shrink(self, segment: Segment) -> None:
        """Shortens a segment that has a free slot, by moving its last object into that slot.

        The object is dropped if it is damaged, or if ``is_volume_full`` and its copy has no space.
        """
        last = segment.slot_count - 1
        if segment.ids[last]:
            slot = self._gaps[segment.shape].first_slot(segment)
            entry, pages = segment.entry(last), [new_pages(segment.shape.object_bytes)]
            try:
                self._read_entries([entry], pages)
                segment.fill(self._io, slot, pages)
                self.written_bytes += segment.shape.disk_bytes
                segment.record(slot, segment.records[[last]])
                self.index.move((segment, last), (segment, slot))
            except (Damaged, OSError) as error:
                if isinstance(error, OSError) and not (self.is_volume_full and error.errno in FULL):
                    self._set_aside_if_protected(segment)
                    raise
                self.damaged_count += isinstance(error, Damaged)
                self.gone.append(entry.key)
                self.index.remove(segment, last)
        self._trim(segment)

    def _trim(self, segment: Segment) -> None:
        """Cuts the free slots off a segment's end, or deletes an empty segment."""
        self._gaps[segment.shape].update(segment)  # The calls below may fail.
        used = np.flatnonzero(segment.ids)
        if not len(used):
            self._delete(segment)
        elif not self._set_aside_if_protected(segment):
            before = segment.size_bytes
            segment.truncate(int(used[-1]) + 1)
            self.used_bytes -= before - segment.size_bytes
            self._gaps[segment.shape].update(segment)

    def _set_aside_if_protected(self, segment: Segment) -> bool:
        """Makes a segment read-only if its files refuse writes. Returns whether it is read-only."""
        if segment.refuses_writes():
            segment.freeze()
            self._gaps[segment.shape].forget(segment)
            self._read_only.insert(0, segment)
        return not segment.is_writable

    def _drop(self, segment: Segment) -> None:
        self._remove((segment, slot) for slot in segment.used_slots())
        self._delete(segment)

    def _delete(self, segment: Segment) -> None:
        """Deletes a segment that has no objects, unless it has reserved slots. May be repeated."""
        if segment.number not in self.index.segments or segment.reserved:
            return
        segments.delete(segment.data_path)
        del self.index.segments[segment.number]
        self.used_bytes -= segment.size_bytes
        self._gaps[segment.shape].forget(segment)
        self._growing.pop(segment.shape, None)
        if not segment.is_writable:
            self._read_only.remove(segment)

    def _find_slots(
        self, shape: Shape, count: int, parent: Location | None
    ) -> tuple[Segment, range]:
        """Returns a run of free slots for up to ``count`` objects. It may be longer or shorter.

        It prefers the free slots right after ``parent``, then a run that fits. Otherwise, it grows
        or creates a segment if the capacity allows, or takes the longest run.
        """
        gaps = self._gaps[shape]
        if parent and (run := gaps.behind(*parent)):
            return parent[0], run
        if gaps.has_run(count) or (gaps.free_count and not self._can_grow(shape, count)):
            return gaps.best(count)
        segment = self._segment_to_grow(shape)
        run = range(segment.slot_count, len(segment.records))[:count]
        segment.slot_count += len(run)
        self.used_bytes += len(run) * shape.disk_bytes
        return segment, run

    def _segment_to_grow(self, shape: Shape) -> Segment:
        def has_room(one: Segment) -> bool:
            return one.is_writable and one.shape == shape and one.slot_count < len(one.records)

        def is_ready(one: Segment) -> bool:
            # File systems let only one write at a time extend a file.
            return has_room(one) and one.slot_count - 1 not in one.reserved

        if not any(map(is_ready, self._growing.get(shape, ()))):
            self._growing[shape] = list(filter(has_room, self.index.segments.values()))
        if (segment := next(filter(is_ready, self._growing[shape]), None)) is None:
            self._last_number += 1
            stem = self._emptiest_folder() / str(self._last_number)
            segment = self._numbered(Segment.create(stem, shape, self._slots_max(shape)))
            self.index.segments[segment.number] = segment
            self.used_bytes += segment.size_bytes
            self._growing[shape].append(segment)
        return segment

    def _emptiest_folder(self) -> Path:
        sizes = [0] * len(self._folders)
        for number, segment in self.index.segments.items():
            sizes[number % len(sizes)] += segment.size_bytes
        return self._folders[sizes.index(min(sizes))]

    def _slots_max(self, shape: Shape) -> int:
        slots = self.segment_bytes // padded(max(1, shape.object_bytes))
        return min(max(1, slots), _SEGMENT_SLOTS_MAX)


def _by_segment(locations: Iterable[Location]) -> dict[Segment, list[int]]:
    slots: dict[Segment, list[int]] = {}
    for segment, slot in locations:
        slots.setdefault(segment, []).append(slot)
    return slots
