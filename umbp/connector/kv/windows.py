# SPDX-License-Identifier: Apache-2.0
"""Chooses a request's *checkpoints*: the token positions whose sliding windows are stored.

A hit needs all blocks of full attention, but of a sliding window only the blocks just before the
hit's end. So a hit can end only at a checkpoint. The windows of all positions would take up to 25
times the room of full attention. The doctor and ``umbp size`` import this without vLLM.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

import attrs

from umbp.connector.kv.hits import Group
from umbp.connector.vllm_compat import group_kind, retention_interval

FULL_TO_WINDOWS: Final = 32
"""Blocks of full attention for each window block at the regular checkpoints. With one group of each
kind and a window of 128 tokens, these checkpoints are 4,096 tokens apart. In a model without full
attention, all blocks of the windows' groups count instead."""

_NEVER: Final = 1 << 40
"""An interval, in tokens, that no request reaches."""

_TEMPLATE_TOKENS: Final = 16
"""How many of a prompt's last tokens a chat template may drop in the next turn."""

_SLACK_UNITS, SLACK_TOKENS_MAX = 4, 64
"""Limits on the stretch before a prompt's end that gets further checkpoints: in multiples of the
alignment, and in tokens. Such checkpoints cost little, because their windows overlap."""

_PROMPT_TO_NEW: Final = 4
"""A prompt counts as a document with a question only if a quarter of it is new. Most turns of
agents add less. Their next turn only continues them."""

_NEW_TO_QUESTION: Final = 16
"""A question may take a sixteenth of the new tokens. The next one recomputes about that share.
A larger share would take too much room: Gemma 3's windows are five times its full attention."""


@attrs.frozen
class WindowCheckpoints:
    """Chooses the token positions whose sliding windows are stored, so that a hit can end there.

    These *checkpoints* lie at regular intervals, near a prompt's end, before the question that may
    end a document, and in the output.

    Attributes:
        unit_tokens: The alignment: the lcm of the block sizes. Each checkpoint is a multiple of it.
        interval_tokens: Each multiple of this is a regular checkpoint.
        slack_tokens: How many of a prompt's last tokens the next turn may lack, and still find a
            checkpoint near the end.
        counts: How many blocks before a checkpoint a hit needs, for each window's group index.
        in_outputs: Whether a request's output can have a checkpoint. If windows are shorter than
            the alignment, vLLM has freed the last one by the output's end. The other decode KV
            would only mislead the next turn, which would keep a window where it seems to diverge.
        is_dense_in_outputs: The output has a checkpoint at each multiple of the alignment, instead
            of one at its end.
        in_documents: Whether a hit could end before a document's question. Beside recurrent state
            it cannot, because vLLM keeps no state there.
    """

    unit_tokens: int
    interval_tokens: int
    slack_tokens: int
    counts: Mapping[int, int] = attrs.field(hash=False)
    in_outputs: bool = True
    is_dense_in_outputs: bool = False
    in_documents: bool = True

    @classmethod
    def of(
        cls,
        kv_cache_config: Any,
        block_tokens: Mapping[int, int],
        model_tokens: int,
        *,
        drops_unit: bool = False,
    ) -> "WindowCheckpoints | None":
        """Returns a model's checkpoint rules, or None if it has no windows or all are stored.

        ``block_tokens`` has the block size of each cacheable group. A window that covers
        ``model_tokens``, the longest request, never slides and gets no checkpoints, as in
        Phi-4-mini.

        With ``drops_unit``, a hit needs the block after its end, too. So a prompt's checkpoints
        begin one alignment earlier. And when that block is full, vLLM has freed the first block of
        the window, so an output's last window cannot wait for the request's end.
        """
        kinds = {at: group_kind(kv_cache_config.kv_cache_groups[at]) for at in block_tokens}
        counts = {
            index: -(-kind.lookback_tokens // block_tokens[index])
            for index, kind in kinds.items()
            if 0 < kind.lookback_tokens < model_tokens - 1
        }
        states = [block_tokens[index] for index, kind in kinds.items() if kind.is_state]
        interval = retention_interval(kv_cache_config)
        # A window with shorter blocks lets vLLM keep states inside their blocks.
        if (
            not counts
            or interval is None
            or any(block_tokens[at] < max(states, default=0) for at in counts)
        ):
            return None
        unit = math.lcm(*block_tokens.values())
        full = [index for index, kind in kinds.items() if kind.keeps_all_blocks]
        blocks = sum(1 / block_tokens[index] for index in full or counts)
        # A window is useless without a state, and vLLM keeps states at no interval but the user's.
        tokens = interval or (_NEVER if states else sum(counts.values()) / blocks * FULL_TO_WINDOWS)
        longest = max(count * block_tokens[index] for index, count in counts.items())
        slack = min(_SLACK_UNITS * unit, SLACK_TOKENS_MAX) if longest > unit else 0
        slack = max(slack, _TEMPLATE_TOKENS) + drops_unit * unit
        in_outputs = bool(interval) or longest >= unit
        interval = math.ceil(tokens / unit) * unit
        return cls(unit, interval, slack, counts, in_outputs, drops_unit and not states, not states)

    def of_prompt(self, prompt_tokens: int, shared_tokens: int = 0) -> set[int]:
        """Returns the checkpoints near a prompt's end, and the last one within ``shared_tokens``.

        ``shared_tokens`` is where the prompt diverges from an earlier one. With an alignment of 16
        and a slack of 64, a prompt of 1,000 tokens gets 928, 944, 960, 976 and 992.
        """
        first = self.floor(max(0, prompt_tokens - self.slack_tokens))
        checkpoints = {
            *range(first, prompt_tokens + 1, self.unit_tokens),
            self.floor(shared_tokens),
        }
        return checkpoints - {0}

    def before_question(self, prompt_tokens: int, known_tokens: int) -> int:
        """Returns the checkpoint that lets a second question on a document hit, or 0.

        The tokens after ``known_tokens`` are new, and may be a document with a question of unknown
        length. For 8,000 of them, the checkpoint lies 500 tokens before the slack. It adds that
        many tokens of windows, or one window if that is less.
        """
        new = prompt_tokens - known_tokens
        distance = new // _NEW_TO_QUESTION
        is_document = distance > self.slack_tokens and new * _PROMPT_TO_NEW >= prompt_tokens
        if not (self.in_documents and is_document):
            return 0
        return self.floor(prompt_tokens - self.slack_tokens - distance)

    def of_output(self, begin_tokens: int, end_tokens: int) -> range:
        """Returns the checkpoints whose windows are stored while decoding fills a token range.

        There are none unless ``is_dense_in_outputs``.
        """
        if not self.is_dense_in_outputs or end_tokens <= begin_tokens:
            return range(0)
        return range(self.floor(begin_tokens), end_tokens + self.unit_tokens, self.unit_tokens)

    def regular(self, begin_tokens: int, end_tokens: int) -> range:
        """Returns the multiples of the interval after ``begin_tokens``, up to ``end_tokens``."""
        step = self.interval_tokens
        return range((begin_tokens // step + 1) * step, end_tokens + 1, step)

    def floor(self, tokens: int) -> int:
        """Rounds ``tokens`` down to the alignment: the last position that can be a checkpoint."""
        return tokens - tokens % self.unit_tokens

    def window(self, group: Group, checkpoint: int) -> range:
        """Returns the block indexes of a group that a hit needs to end at ``checkpoint``."""
        end = checkpoint // group.block_tokens
        return range(max(0, end - self.counts[group.index]), end + group.drops_unit)

    def wanted(self, group: Group, checkpoints: Iterable[int], first: int, end: int) -> set[int]:
        """Returns a group's block indexes to store, from ``first`` to ``end - 1``.

        These are the blocks in the window of one of ``checkpoints``, or of a regular checkpoint.
        """
        size = group.block_tokens
        low, high = max(0, first - 1) * size, (end - 1 + self.counts[group.index]) * size
        near = (*(one for one in checkpoints if low < one <= high), *self.regular(low, high))
        return {at for one in near for at in self.window(group, one) if first <= at < end}
