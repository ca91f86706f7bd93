# SPDX-License-Identifier: Apache-2.0
"""Follows the steps that vLLM may still reject, because another connector loads inside them.

If such a load fails, vLLM drops what the step has computed from its blocks. Only the scheduler
hears of that from every rank. So the stores of these steps wait, with their blocks pinned.
"""

from collections import deque
from collections.abc import Iterator, Sequence, Set

import attrs

from umbp.fsm import RequestContext


@attrs.frozen(eq=False)
class Reader:
    """A life that began in such a step, and the blocks that it began with."""

    context: RequestContext
    generation: int
    block_ids: Sequence[int]
    step: int


class Acceptance:
    """vLLM has at most ``depth`` steps under way, so it has the results of all earlier ones.

    Attributes:
        step: Number of the step that vLLM is planning.
        accepted_at: From this step on, vLLM has accepted or rejected all KV that is planned so far.
    """

    def __init__(self, depth: int) -> None:
        self._depth = depth
        self._readers: deque[Reader] = deque()
        self.step = self.accepted_at = 0

    @property
    def is_pending(self) -> bool:
        return self.step < self.accepted_at

    def doubt_step(self) -> None:
        self.accepted_at = self.step + self._depth

    def note_start(self, context: RequestContext, block_ids: Sequence[int]) -> None:
        """Notes a request that starts while ``is_pending``. It may share blocks of the load."""
        self._readers.append(Reader(context, context.generation, block_ids, self.step))

    def end_step(self) -> None:
        while self._readers and self._readers[0].step + self._depth <= self.step:
            self._readers.popleft()
        self.step += 1

    def readers_of(self, invalid_ids: Set[int]) -> Iterator[tuple[Reader, int]]:
        """Yields each life that has read an invalid block, and how many blocks come before it."""
        for reader in self._readers:
            for place, block_id in enumerate(reader.block_ids):
                if block_id in invalid_ids:
                    yield reader, place
                    break
