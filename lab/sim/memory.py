# SPDX-License-Identifier: Apache-2.0
"""The GPU KV cache of one rank, and the check that every forward pass reads the right KV.

Each block id stands for one page. All KV cache groups share these pages, so a page loses its
content when vLLM gives it to another group. A page holds a value for each token, a label that names
its rank and group, and an age: the oldest version of the weights that its content depends on.
"""

import ctypes
import functools
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

import attrs

from lab.sim.models import SimGroup
from lab.sim.stream import Stream
from lab.sim.text import Text

EMPTY: Final = 0
SCRIBBLED: Final = -1
NULL_BLOCK: Final = 0
"""vLLM's placeholder in block tables, for positions at which a group needs no block."""
PAGE_BYTES: Final = 4096
"""For a real pool, which refuses to be tiny, pages are padded to a multiple of this size."""
_NO_VALUE: Final = -1


class OracleError(AssertionError):
    """A check of the simulation failed: something wrong was read, stored or reported."""


def page_label(rank: int, group_index: int, group_count: int) -> int:
    """Returns the label of a rank's pages of a group, which is always positive."""
    return rank * group_count + group_index + 1


@attrs.frozen
class StoredPage:
    """A copy of a page.

    Attributes:
        label: Names its rank and group.
        age: Oldest version of the weights that it depends on.
        values: One for each token. Recurrent state uses only the first.
    """

    label: int
    age: int
    values: tuple[int, ...]


class _Page(Protocol):
    label: int
    age: int
    values: list[int]


@functools.cache
def _page_type(slots: int, page_bytes: int) -> type[ctypes.Structure]:
    """Returns a ``_Page`` of plain bytes, which a real pool can copy."""
    number = ctypes.c_int64
    fields = [("label", number), ("age", number), ("values", number * slots)]
    padding = ctypes.c_byte * (-ctypes.sizeof(number) * (2 + slots) % page_bytes)
    return type("Page", (ctypes.Structure,), {"_fields_": [*fields, ("padding", padding)]})


@attrs.frozen(eq=False)
class Work:
    """The tokens that one step computes for one request.

    Attributes:
        request_id: The request.
        text: Its prompt and answer.
        begin: Position of the first token that is computed.
        end: Position after the last.
        table: Block ids for each group.
        accepted: How many of its last tokens were drafts.
        rejected: Drafts after ``end``. The step leaves wrong KV at their positions.
        checkpoints: By group, a state that the step also keeps: after how many of its tokens, and
            in which block. That block is not in ``table``.
        samples: The step reaches the end of the request's tokens.
    """

    request_id: str
    text: Text
    begin: int
    end: int
    table: Sequence[Sequence[int]]
    accepted: int = 0
    rejected: int = 0
    checkpoints: Mapping[int, tuple[int, int]] = attrs.field(factory=dict)
    samples: bool = True

    def first_read(self, group: SimGroup) -> int:
        """Returns the first token that the step reads in an attention group."""
        if group.is_draft:
            return group.first_read(self.end) if self.samples else self.end
        return group.first_read(self.begin)

    def first_block_index(self, group: SimGroup) -> int:
        """Returns the index of the first block that the step may read in an attention group."""
        return max(0, self.first_read(group) - group.margin_tokens) // group.block_tokens

    def has_any(self, block_ids: Container[int]) -> bool:
        """Says whether the request has one of these blocks."""
        return any(block_id in block_ids for table in self.table for block_id in table)


class RankMemory:
    """The GPU KV cache of one rank.

    Args:
        groups: KV cache groups.
        num_blocks: Blocks.
        rank: Index of the rank.
        originals: See ``SimRank``.
        page_bytes: The size of a page is a multiple of this.

    Attributes:
        groups: The groups in which the rank has layers, by index.
        buffer: The bytes of all pages.
        stream: The work that the GPU may not have run yet.
    """

    def __init__(
        self,
        groups: Sequence[SimGroup],
        num_blocks: int,
        rank: int,
        originals: Mapping[int, int],
        page_bytes: int = 1,
    ) -> None:
        self.groups = {index: groups[index] for index in originals}
        self._labels = {
            index: page_label(original, index, len(groups)) for index, original in originals.items()
        }
        self._rank = rank
        self._slots = max(group.block_tokens for group in groups)
        self.buffer = (_page_type(self._slots, page_bytes) * num_blocks)()
        self._pages: list[_Page] = list(self.buffer)
        # Loads that write to a block now.
        self._loading: dict[int, int] = {}
        self.zeroed: frozenset[int] = frozenset()  # By the current step.
        self.stream = Stream()
        # Attention reads a block beyond its last token, and such bytes may look like NaN.
        states = [label for index, label in self._labels.items() if groups[index].is_state]
        self._harmful_labels = {SCRIBBLED, *states} if states else set()

    def label(self, group_index: int) -> int:
        """Returns the label of this rank's pages of a group."""
        return self._labels[group_index]

    # ------------------------------------------------------------ transfers

    def read(self, block_id: int) -> StoredPage:
        """Returns a copy of a page, as a store does."""
        page = self._pages[block_id]
        return StoredPage(page.label, page.age, tuple(page.values[:]))

    def read_early(self, block_id: int) -> StoredPage | None:
        """Returns what a store reads if it overtakes the GPU's work; None if that is no other."""
        if (old := self.stream.old_bytes(block_id)) is None:
            return None
        page = type(self.buffer[0]).from_buffer_copy(old)
        return StoredPage(page.label, page.age, tuple(page.values[:]))

    def write(self, block_id: int, content: StoredPage) -> None:
        """Overwrites a page with a copy, as a load does."""
        page = self._pages[block_id]
        page.label, page.age, page.values[:] = content.label, content.age, content.values

    def begin_load(self, block_id: int, *, is_queued: bool = False) -> None:
        """Overwrites a page with nonsense, as the first bytes of a load do.

        Args:
            block_id: The block.
            is_queued: The GPU itself starts the load, after the work that it has now.
        """
        if block_id == NULL_BLOCK:
            raise OracleError(f"rank {self._rank} loads into vLLM's null block")
        if not is_queued and self.stream.uses(block_id):
            raise OracleError(f"rank {self._rank} loads block {block_id} while a step may use it")
        self._loading[block_id] = self._loading.get(block_id, 0) + 1
        self.scribble(block_id)

    def end_load(self, block_id: int) -> None:
        """Records that a load has finished writing to a page."""
        self._loading[block_id] -= 1
        if not self._loading[block_id]:
            del self._loading[block_id]

    def scribble(self, block_id: int) -> None:
        """Overwrites a page with nonsense."""
        page = self._pages[block_id]
        page.label, page.values[:] = SCRIBBLED, [_NO_VALUE] * self._slots

    # ------------------------------------------------------------ the forward pass

    def prepare(
        self, zeroed: Iterable[int], copies: Sequence[tuple[int, int]], work: Sequence[Work]
    ) -> None:
        """Prepares blocks for a step, as a worker does before the connector may load.

        Args:
            zeroed: Blocks to fill with zeros.
            copies: (source, destination) of blocks to copy before the step writes to them.
            work: The requests of the step. Their recurrent state moves to the block that the step
                writes.
        """
        self.zeroed = frozenset(zeroed)
        for block_id in self.zeroed:
            self._guard(block_id, "zeroes")
            page = self._pages[block_id]
            page.label, page.values[:] = EMPTY, [_NO_VALUE] * self._slots
        self._copy(copies, "copies into")
        self._move_states(*work)

    def _move_states(self, *work: Work) -> None:
        self._copy([move for one in work for move in self._state_moves(one)], "moves state into")

    def _copy(self, copies: Sequence[tuple[int, int]], what: str) -> None:
        """Makes copies all at once, as vLLM does. On a GPU, it asserts that none is chained."""
        if not copies:
            return
        sources, destinations = map(list, zip(*copies, strict=True))
        for block_id in destinations:
            if block_id in sources:
                raise OracleError(f"rank {self._rank} copies from and into block {block_id}")
            if destinations.count(block_id) > 1:
                raise OracleError(f"rank {self._rank} {what} block {block_id} twice at once")
        self.stream.queue_read(sources)
        for source, destination in copies:
            if source in self._loading:
                raise OracleError(f"rank {self._rank} copies block {source} while it is loaded")
            self._guard(destination, what)
            self.write(destination, self.read(source))

    def _state_moves(self, work: Work) -> Iterator[tuple[int, int]]:
        for index, group in self.groups.items():
            if not group.is_state or not work.begin:
                continue
            source = work.table[index][(work.begin - 1) // group.block_tokens]
            page = self._pages[source]
            if page.label != self.label(index) or page.values[0] != work.text.state(work.begin):
                raise OracleError(
                    f"{work.request_id} on rank {self._rank}: block {source} of group {index} is "
                    f"not the state after {work.begin} tokens"
                )
            destination = work.table[index][(work.end - 1) // group.block_tokens]
            if destination != source:
                yield source, destination

    def launch(self, work: Work) -> None:
        """Queues a request's part of the forward pass on the GPU. ``compute`` must follow."""
        last = work.end + work.rejected
        for index, group in self.groups.items():
            size, table = group.block_tokens, work.table[index]
            if group.is_scratch:
                self._guard(table[0], "computes into")
            elif not group.is_state:
                self.stream.queue_read(table[work.first_block_index(group) : work.begin // size])
                for block_id in table[work.begin // size : -(-last // size)]:
                    if group.is_draft and block_id == NULL_BLOCK:
                        continue  # Only the end of a chunk has blocks.
                    self._guard(block_id, "computes into")
                    if self._pages[block_id].label in self._harmful_labels:
                        raise OracleError(f"rank {self._rank} has not zeroed block {block_id}")
            elif drafts := work.accepted + work.rejected:
                # The state after each draft goes to a block of its own, if the model has such.
                for block_id in table[(last - 1) // size :][: 1 + drafts]:
                    self._guard(block_id, "computes into")
                    self.scribble(block_id)

    def check(self, work: Work, *, is_computed: bool = False) -> str | None:
        """Checks the KV that a step reads for a request.

        Args:
            work: The request and its tokens.
            is_computed: The step has written its KV, which must be right, too.

        Returns:
            A description of the first wrong block; None if all are right.
        """
        last, early = work.end if is_computed else work.begin, None
        for index, group in self.groups.items():
            if group.is_scratch or (group.is_state and not is_computed):
                continue
            size, label, table = group.block_tokens, self.label(index), work.table[index]
            if group.is_state:
                page = self._pages[block_id := table[(last - 1) // size]]
                if page.label != label or page.values[0] != work.text.state(last):
                    return f"{work.request_id} on rank {self._rank} loses its state in {block_id}"
                continue
            window = work.first_read(group)
            first = max(0, window - group.margin_tokens)
            for block_index in range(first // size, -(-last // size)):
                if block_index < window // size and table[block_index] == NULL_BLOCK:
                    # A hit in vLLM's own cache has no blocks for the margin.
                    continue
                begin, end = max(first, block_index * size), min(last, (block_index + 1) * size)
                page = self._pages[table[block_index]]
                found = page.values[begin - block_index * size : end - block_index * size]
                if page.label != label or found != work.text.values(begin, end):
                    return (
                        f"{work.request_id} on rank {self._rank}: block {table[block_index]} "
                        f"of group {index} is not the KV of tokens {begin} to {end}"
                    )
                if table[block_index] in self._loading:  # The right bytes may have come by luck.
                    early = f"{work.request_id} reads block {table[block_index]} while it is loaded"
        return early

    def age(self, work: Work) -> int | None:
        """Returns the age of the oldest page that a step reads; None if it reads none."""
        ages = []
        for index, group in self.groups.items():
            if group.is_scratch:
                continue
            size, table = group.block_tokens, work.table[index]
            block_indexes = range(work.first_read(group) // size, -(-work.begin // size))
            if group.is_state:
                block_indexes = block_indexes[-1:]
            ages += [self._pages[table[block_index]].age for block_index in block_indexes]
        return min(ages, default=None)

    def compute(self, work: Work, age: int, *, poisoned: bool) -> None:
        """Writes the KV that a step computes for a request.

        Args:
            work: The request and its tokens.
            age: Oldest version of the weights that the new KV depends on.
            poisoned: Whether any rank has read wrong KV for it.
        """
        self.write_states(work, age, poisoned=poisoned)
        last = work.end + work.rejected
        computed = [] if poisoned else work.text.values(work.begin, work.end)
        computed += [_NO_VALUE] * (last - work.begin - len(computed))
        for index, group in self.groups.items():
            size, table = group.block_tokens, work.table[index]
            if group.is_scratch:
                self._take(table[0], index, age)
                continue
            if group.is_state:
                continue
            for block_index in range(work.begin // size, -(-last // size)):
                if table[block_index] == NULL_BLOCK:
                    # The block leaves the sliding window within this step.
                    continue
                begin, end = (
                    max(work.begin, block_index * size),
                    min(last, (block_index + 1) * size),
                )
                page = self._take(table[block_index], index, age)
                page.age = age if begin == block_index * size else min(page.age, age)
                values = computed[begin - work.begin : end - work.begin]
                page.values[begin - block_index * size : end - block_index * size] = values

    def write_states(self, work: Work, age: int, *, poisoned: bool) -> None:
        """The part of ``compute`` that writes recurrent states."""
        for index, group in self.groups.items():
            if not group.is_state or group.is_scratch:
                continue
            size, table = group.block_tokens, work.table[index]
            kept = [(work.end, table[(work.end - 1) // size])]
            if index in work.checkpoints:
                offset, block_id = work.checkpoints[index]
                kept.append((work.begin + offset, block_id))
            if work.accepted or work.rejected:
                if (crossed := work.end - work.end % size) > work.begin:
                    kept.append((crossed, table[crossed // size - 1]))
            elif group.checkpoint is not None:
                end, block_index = group.checkpoint(work.begin, work.end)
                kept.append((end, table[block_index]))
            for end, block_id in kept:
                # vLLM allocates no block for a checkpoint that it does not need.
                if end == work.end or (end and block_id != NULL_BLOCK):
                    self._guard(block_id, "computes into")
                    page = self._take(block_id, index, age)
                    page.age = age
                    page.values[0] = _NO_VALUE if poisoned else work.text.state(end)

    def _take(self, block_id: int, index: int, age: int) -> _Page:
        self._refuse_busy(block_id, "computes into")
        page, label = self._pages[block_id], self.label(index)
        if page.label != label:
            page.label, page.age, page.values[:] = label, age, [_NO_VALUE] * self._slots
        return page

    def _guard(self, block_id: int, what: str) -> None:
        """Comes before the GPU writes to a page."""
        self._refuse_busy(block_id, what)
        self.stream.queue_write(block_id, bytes(self.buffer[block_id]))

    def _refuse_busy(self, block_id: int, what: str) -> None:
        if block_id == NULL_BLOCK or block_id in self._loading:
            raise OracleError(
                f"rank {self._rank} {what} block {block_id}, which is vLLM's null block or still "
                "being loaded"
            )
