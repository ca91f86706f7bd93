# SPDX-License-Identifier: Apache-2.0
"""What retention proposes: to refresh a prefix, or to store its blocks again."""

from collections.abc import Iterable, Mapping, Sequence

import attrs

from umbp.prefix_use import PrefixUse
from umbp.retention.engine import Blocks, HashRange, PrefixRules, Request


@attrs.define(eq=False)
class Refresh:
    """Tell the pool how blocks are used. ``umbp.backends.base.Prefix`` explains the other fields.

    Attributes:
        ranges: Which of ``hashes`` each cache group refreshes.
        check_id: Unless 0, give the missing blocks to ``Retention.lost`` with this id.
        hash_indexes: If given, the hash index of each hash. Then tell ``Retention.found`` what the
            pool has.
    """

    request_id: str
    use: PrefixUse
    hashes: Sequence[bytes]
    ranges: list[HashRange]
    priority: float = 0.0
    tail_counts: dict[int, int] | None = None
    check_id: int = 0
    is_renewal: bool = False
    hash_indexes: Sequence[int] = ()
    ignores_disk: bool = False

    @classmethod
    def of_blocks(
        cls,
        use: PrefixUse,
        hashes: Sequence[bytes],
        group_indexes: Iterable[int],
        priority: float = 0.0,
    ) -> "Refresh":
        """Returns a refresh of all these hashes in these groups, which belongs to no request."""
        return cls("", use, hashes, [(one, 0, len(hashes), 1) for one in group_indexes], priority)


@attrs.frozen(eq=False)
class Refill:
    """Store those of a request's ``blocks`` again that the GPU still has, within ``end_tokens``.

    ``hash_indexes`` names the wanted blocks, by group index.
    """

    request: Request
    blocks: Blocks
    hash_indexes: Mapping[int, Sequence[int]]
    end_tokens: int


class UnsentRefreshes:
    """The refreshes that the workers do not have yet, in order."""

    def __init__(self, rules: PrefixRules) -> None:
        self.refreshes: list[Refresh] = []
        self._tail_counts = rules.tail_counts()

    def propose(
        self,
        request: Request,
        use: PrefixUse,
        ranges: list[HashRange],
        hashes: Sequence[bytes] | None = None,
    ) -> Refresh:
        """Adds and returns a refresh of ranges of ``hashes``, which default to the request's."""
        if hashes is None:
            end = max([stop for _, _, stop, _ in ranges], default=0)
            hashes = request.source.block_hashes[:end]
        refresh = Refresh(request.request_id, use, hashes, ranges, 0.0, self._tail_counts)
        self.refreshes.append(refresh)
        return refresh

    def propose_spare(self, request: Request, hashes: Sequence[bytes], group_index: int) -> None:
        """Adds a refresh that has the pool evict these blocks of a request first."""
        ranges = [(group_index, 0, len(hashes), 1)]
        self.refreshes.append(Refresh(request.request_id, PrefixUse.SPARE, hashes, ranges))

    def take(self) -> list[Refresh]:
        taken, self.refreshes = self.refreshes, []
        return taken

    def drop_keys(self) -> None:
        """Drops the refreshes that name keys. The others end holds."""
        self.refreshes = [one for one in self.refreshes if not one.hashes]
