# SPDX-License-Identifier: Apache-2.0
"""Logs the result of each lookup, the first block that was missing, and the cause of the miss.

``umbp explain`` reads the log. Option ``explain_lookups`` turns it on.

The format only gains fields, so that each release reads the logs of all others. Releases before
0.14 ignore ``cause`` and ``amends``. They need ``failure`` in each line without ``groups``.
"""

import json
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from umbp.backends.base import LookupAnswer, LookupQuestion
from umbp.connector.kv.groups import BoolArray, GroupRules
from umbp.connector.reporting.miss_cause import MissCause
from umbp.connector.reporting.recent_prompts import Parting
from umbp.connector.reporting.report_files import BoundedLines
from umbp.fsm import RequestContext

_HASH_BYTES: Final = 8


class LookupLog:
    def __init__(self, lines: BoundedLines, clock: Callable[[], float] = time.time) -> None:
        self._lines = lines
        self._clock = clock

    def note_found(  # noqa: PLR0913 - keyword-only
        self,
        context: RequestContext,
        question: LookupQuestion,
        answer: LookupAnswer,
        *,
        rules: GroupRules,
        usable: Sequence[BoolArray],
        local_tokens: int,
        end_tokens: int,
        cause: MissCause,
        left_tokens: int = 0,
        parting: Parting | None = None,
    ) -> None:
        """Logs a lookup's answer: the end of its hit, and the first missing block after that.

        ``usable`` has a mask for each group: the found blocks that have not recently failed to
        load. The disk has ``left_tokens`` beyond the hit, which are faster to compute than to read.
        """
        groups = []
        missing: dict[str, Any] | None = None
        for index, (group, part, mask) in enumerate(
            zip(rules.groups, question.parts, usable, strict=True)
        ):
            found = int(mask.sum())
            groups.append({"group": group.index, "asked": len(mask), "present": found})
            for at in (~mask).nonzero()[0].tolist():
                hash_index = context.source.block_hashes.index(part.hashes[at])
                end = (hash_index + 1) * rules.hash_tokens
                # Sliding windows and recurrent state do not need all blocks of a hit.
                if end <= end_tokens + left_tokens:
                    continue
                if missing is None or end < missing["end_tokens"]:
                    missing = {
                        "group": group.index,
                        "rank": answer.lacking(index, at) if answer.lacking is not None else None,
                        "end_tokens": end,
                        "hash": part.hashes[at].hex(),
                        "quarantined": answer.present is not None
                        and bool(answer.present[index][at]),
                    }
                break
        facts: dict[str, Any] = {
            "hit_end_tokens": end_tokens,
            "groups": groups,
            "first_missing": missing,
        }
        facts |= _telling_hashes(context, end_tokens, rules.hash_tokens)
        if left_tokens:
            facts["left_on_disk_tokens"] = left_tokens
        if parting is not None:
            facts["parts_at_token"], facts["repeated_tokens"] = parting
        if cause is MissCause.NO_CHECKPOINT and rules.checkpoints and not rules.has_state:
            facts["has_windows"] = True
        self._add(context, local_tokens, cause=cause.value, **facts)

    def note_failed(
        self, context: RequestContext, local_tokens: int, cause: MissCause, reason: str
    ) -> None:
        self._add(context, local_tokens, cause=cause.value, failure=reason)

    def note_skipped(self, context: RequestContext, cause: MissCause) -> None:
        """Logs that umbp has skipped a request's lookup, and why."""
        local, name = context.local_tokens, cause.value
        self._add(context, local, hit_end_tokens=local, cause=name, failure=name)

    def note_unused_hit(self, context: RequestContext, cause: MissCause, reason: str = "") -> None:
        """Logs that a request has not got the hit of its last lookup, in a line that amends it."""
        name = cause.value
        self._add(context, context.local_tokens, amends=True, cause=name, failure=reason or name)

    def _add(self, context: RequestContext, local_tokens: int, **facts: Any) -> None:
        line = {
            "time_s": round(self._clock(), 3),
            "request": context.request_id,
            "epoch": context.epoch,
            "prompt_tokens": context.source.num_prompt_tokens,
            "local_tokens": local_tokens,
            **facts,
        }
        if context.source.num_tokens > context.source.num_prompt_tokens:
            line["is_resumed"] = True
        self._lines.add(json.dumps(line))


def _telling_hashes(context: RequestContext, hit_tokens: int, unit: int) -> dict[str, list[str]]:
    """Returns a few hashes that show whether one prompt has missed blocks at another one's end.

    They are those of the first missed block rounded up, and of the last block rounded down, to a
    multiple of each power of two. Any range of blocks has one block that is both for its limits.
    """
    hashes = context.source.block_hashes
    first, last = hit_tokens // unit + 1, min(context.source.num_prompt_tokens // unit, len(hashes))
    steps = [1 << power for power in range(last.bit_length())]
    numbers = {
        "missed": {first + -first % step for step in steps},
        "ends": {last - last % step for step in steps},
    }
    return {
        name: [hashes[at - 1][:_HASH_BYTES].hex() for at in sorted(some) if at <= last]
        for name, some in numbers.items()
    }
