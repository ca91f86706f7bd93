# SPDX-License-Identifier: Apache-2.0
"""Limits the restores from a disk to what it can deliver in time."""

import attrs


@attrs.frozen(kw_only=True)
class DiskLimits:
    """The disk behind one pool. A rate of None sets no limit.

    Attributes:
        token_bytes: What a restore reads for each token.
        least_bytes_per_s: If the disk reads more slowly, the engine computes the tokens.
    """

    token_bytes: int = 1
    write_bytes_per_s: int | None = None
    read_bytes_per_s: int | None = None
    least_bytes_per_s: int = 0

    @property
    def is_skipped(self) -> bool:
        return self.read_bytes_per_s is not None and self.read_bytes_per_s < self.least_bytes_per_s

    def delivered(self, tokens: int, share: float, written_bytes: int, span_s: float) -> int:
        """Returns how many of the tokens that all disks hold are restored.

        The busiest disk has ``share`` of them, and must write ``written_bytes``. A ``span_s`` of 0
        stands for a log without times.
        """
        if self.is_skipped:
            return 0
        if span_s and self.write_bytes_per_s and written_bytes:
            tokens = int(tokens * min(self.write_bytes_per_s * span_s / written_bytes, 1))
        if span_s and self.read_bytes_per_s:
            tokens = int(min(tokens, self.read_bytes_per_s * span_s / self.token_bytes / share))
        return tokens
