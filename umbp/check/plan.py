# SPDX-License-Identifier: Apache-2.0
"""Chooses the lengths of the prompts for a server."""

import math
from typing import Final, NamedTuple

import attrs

from umbp.check.prompts import PromptWriter
from umbp.check.server import Server, Undecided

ANSWER_TOKENS: Final = 16
CHATS: Final = 8

_CHUNK_TOKENS: Final = 256
"""Some connectors store nothing shorter."""
_CONVERSATION_TOKENS_MAX: Final = 1024
_FILLER_TOKENS_MAX: Final = 4096
"""Longer prompts cost more for each token."""
_NEEDLES: Final = ((1, 0.5), (4, 0.1), (8, 0.9), (16, 0.3), (32, 0.7))
"""By what the longest length is divided, and the depth."""
_LONG_TOKENS: Final = 4096
"""A needle that has missed is halved, but not below this."""
_CACHED_ANSWER_TOKENS: Final = 128
_LOOKAHEAD_TOKENS: Final = 8
"""A block is cached only after these many more tokens, with any drafter."""
_DROPPED_TOKENS_MAX: Final = 2048
"""An answer takes too long if it must outlast a longer block."""
_CHAT_LOG_TOKENS_MIN: Final = 24


class Hit(NamedTuple):
    """The shortest length that hits, and how many of its tokens a drafter computes again."""

    tokens: int
    dropped: int = 0


@attrs.frozen
class ChatPlan:
    """The first turn of a chat. Its answer fills the end of a block, so it can be short.

    Attributes:
        cached_tokens: How much of its prompt and answer a second turn can restore.
        at_once: How many chats the GPU's cache holds.
    """

    log_tokens: int
    answer_tokens: int
    cached_tokens: int
    at_once: int


@attrs.frozen
class Plan:
    """What each engine is sent. Lengths are whole blocks, and leave out the question at the end.

    A cache can hold all of such a length, however long its blocks are. So an answer depends on
    little but cached KV.

    Attributes:
        system_tokens: Length of the system prompt.
        own_tokens: Length of the rest of a conversation.
        needles: Length and depth of each needle, the longest first.
        retries: The lengths to try if the longest needle misses. The last one is still long.
        chats: None if the longest length has no room for two turns.
        filler_tokens: Length of the prompts that push others out of the GPU's cache.
        tokens: About how many tokens are sent, including hits and restores.
    """

    conversations: int
    system_tokens: int
    own_tokens: int
    needles: tuple[tuple[int, float], ...]
    retries: tuple[int, ...]
    chats: ChatPlan | None
    hit: Hit
    filler_tokens: int
    tokens: int

    def enough_of(self, length: int) -> int:
        """Returns how many restored tokens stand for a needle. Other traffic may hide some."""
        cached = length - self.hit.dropped
        return max(1, (cached // _CHUNK_TOKENS * _CHUNK_TOKENS or cached) * 3 // 4)


def make_plan(
    server: Server, writer: PromptWriter, hit: Hit, *, conversations: int, longest: int
) -> Plan:
    """Returns the plan for prompts and answers of at most ``longest`` tokens together."""
    block, hit_tokens, question_tokens = server.block_tokens, hit.tokens, len(writer.ending)

    def blocks(tokens: int) -> int:
        return tokens // block * block

    room = blocks(min(longest, server.model_tokens) - question_tokens - ANSWER_TOKENS)
    if room < max(hit_tokens, 64):
        needed = max(hit_tokens, 64) + block + question_tokens + ANSWER_TOKENS
        flag = "--max-length" if longest < server.model_tokens else "vLLM's --max-model-len"
        raise Undecided(
            f"the longest prompt is too short for a hit with blocks of {block} tokens",
            f"raise {flag} to {needed} or more",
        )
    least = max(hit_tokens, blocks(_CHUNK_TOKENS + block - 1))
    share = min(server.cache_tokens // 2 // conversations, _CONVERSATION_TOKENS_MAX)
    own = min(room, max(least, share // least * least))
    system = min(room - own, least)
    needles = tuple(
        (blocks(room // part), depth)
        for part, depth in _NEEDLES
        if part == 1 or room // part > system + own
    )
    filler = min(room, max(least, blocks(min(_FILLER_TOKENS_MAX, server.cache_tokens // 32))))
    lengths = [system + own] * conversations + [length for length, _ in needles]
    # Each prompt is computed, hits twice, and is restored.
    tokens = 4 * sum(length + question_tokens for length in lengths) + server.cache_tokens
    long = math.ceil((_LONG_TOKENS + hit.dropped) / hit_tokens) * hit_tokens
    retries = [room]
    while retries[-1] > long:
        retries.append(max(long, blocks(retries[-1] // 2)))
    chats = _plan_chats(server, writer, hit, least, min(longest, server.model_tokens))
    if chats:
        # The first turn, the second one twice, and the first one with its answer.
        tokens += CHATS * (4 * (chats.log_tokens + question_tokens) + 3 * chats.answer_tokens)
    return Plan(conversations, system, own, needles, tuple(retries), chats, hit, filler, tokens)


def _plan_chats(
    server: Server, writer: PromptWriter, hit: Hit, stored: int, longest: int
) -> ChatPlan | None:
    """``stored`` is the shortest length that any connector stores."""
    block, question_tokens = server.block_tokens, len(writer.ending)
    beyond = _LOOKAHEAD_TOKENS + (hit.dropped if hit.dropped <= _DROPPED_TOKENS_MAX else 0)
    rest = beyond + len(writer.follow_up) + ANSWER_TOKENS
    cached = min(stored, (longest - rest) // block * block)
    of_answer = min(_CACHED_ANSWER_TOKENS, (cached - question_tokens) // 2)
    if of_answer < _CHAT_LOG_TOKENS_MIN:
        return None
    at_once = max(1, server.cache_tokens * 3 // 4 // (cached + max(rest, block)))
    return ChatPlan(cached - question_tokens - of_answer, of_answer + beyond, cached, at_once)
