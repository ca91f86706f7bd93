# SPDX-License-Identifier: Apache-2.0
"""Looks for signs that a log means something else than umbp has read. Changes no request."""

import itertools
import re
import statistics
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from umbp.sizing.log import Log, LogEntry, Notes
from umbp.sizing.turns import IF_NEW_TOKENS, later_turns
from umbp.sizing.values import no_number
from umbp.utils.shell import shell_word

_PROMPT_TOKENS_MIN: Final = 16
"""A chat template and a short question together have more."""
_HITS_DIFFER: Final = 0.1
"""A replay may miss the engine's hits by this share of the prompt tokens."""
_PUNCTUATION: Final = re.compile(r"[^\w\udc80-\udcff]{1,8}$")
_IF_CACHED: Final = "if other fields hold the cached tokens, name them with --cached-field"


class Uncounted:
    """Finds fields with cached tokens that the length of the prompt leaves out.

    In many logs the length includes them. It cannot if they are more than the whole prompt.
    """

    def __init__(self) -> None:
        self._prompt_tokens = 0
        self._names: dict[str, None] = {}
        self._excess: Counter[str] = Counter()

    def observe(self, prompt_tokens: int, fields: Mapping[str, int]) -> None:
        self._prompt_tokens += prompt_tokens
        for name, tokens in fields.items():
            if tokens:
                self._names[name] = None
                self._excess[name] += max(tokens - prompt_tokens, 0)

    def names(self) -> list[str]:
        """Returns the fields that are too large, and those beside them in the same object."""
        parents = {
            name.rpartition(".")[0]
            for name, tokens in self._excess.items()
            if tokens * 100 > self._prompt_tokens
        }
        return [name for name in self._names if name.rpartition(".")[0] in parents]


def check_entries(
    entries: Sequence[LogEntry],
    hash_tokens: int,
    uncounted: Uncounted,
    notes: Notes,
    *,
    new_tokens_only: bool,
) -> None:
    """Takes the requests in the order of their times."""
    for reason in map(no_number, ("prompt", "output")):
        if notes.skipped[reason] > max(len(entries) / 10, 2):
            notes.warn_of_misreading(f"in many lines, {reason}; write it as plain digits")
    _check_session_ids(entries, notes)
    _check_order(entries, notes)
    _check_scripts(entries, notes)
    if not new_tokens_only:
        _warn_of_missing_hashes(entries, hash_tokens, notes)
    later = {id(turn) for _, turn in later_turns(entries)} if new_tokens_only else set()
    median = statistics.median_low(one.input_length for one in entries if id(one) not in later)
    if not new_tokens_only and (names := uncounted.names()):
        notes.warn_of_misreading(
            f"prompts are shorter than their {' or '.join(names)}, so their length seems to count "
            f"only new tokens; give --cached-field {shell_word(','.join(names))}"
        )
    elif median < _PROMPT_TOKENS_MIN:
        notes.warn_of_misreading(
            f"half of the prompts have at most {median} tokens, which is implausibly short; "
            f"{_IF_CACHED}; otherwise see --input-field and --new-tokens-only"
        )
    elif new_tokens_only:
        _check_growth(entries, notes)
    else:
        _check_lengths(entries, notes)
        _check_hashes(entries, hash_tokens, notes)


def engine_hits(entries: Sequence[LogEntry]) -> tuple[int, int]:
    """Returns the least and the most tokens that were cached. A request may not say how many."""
    known = sum(min(one.hit_tokens or 0, one.input_length) for one in entries)
    return known, known + sum(one.input_length for one in entries if one.hit_tokens is None)


def check_hits(log: Log, on_gpu: int, unlimited: int) -> None:
    """Any engine hits what stays on its GPU, and no more than an unlimited pool has."""
    total = log.prompt_tokens
    least, most = log.engine_hits or (0, total)
    if least - unlimited > _HITS_DIFFER * total:
        log.notes.warn_of_misreading(
            f"the log calls {least / total:.0%} of the prompt tokens cached, but the replay finds "
            f"at most {unlimited / total:.0%}; the log does not show all that its requests share, "
            "as when a gateway invents session ids; log messages or hashes, or see --session-field"
        )
    elif on_gpu - most > _HITS_DIFFER * total:
        log.notes.warn_of_misreading(
            f"the log calls at most {most / total:.0%} of the prompt tokens cached, but the replay "
            f"finds {on_gpu / total:.0%} on the GPU alone; requests may share less than the log "
            "shows, or the engine differs from --gpu-tokens and --replicas, or it does not report "
            "its hits (vLLM needs --enable-prompt-tokens-details)"
        )


def _check_session_ids(entries: Sequence[LogEntry], notes: Notes) -> None:
    ids = [entry.session for entry in entries if not entry.keys]
    if alone := ids.count(None):
        (notes.warn_of_misreading if alone * 2 >= len(entries) else notes.warn)(
            f"{alone:,} of {len(entries):,} requests have no conversation and no hashes, so they "
            "share nothing"
        )
    sessions = dict.fromkeys(session for session in ids if session is not None)
    spellings: dict[str, int | str] = {}
    for session in sessions:
        plain = _PUNCTUATION.sub("", unicodedata.normalize("NFKC", str(session)).casefold())
        if (other := spellings.setdefault(plain, session)) != session:
            notes.warn(
                f"session ids such as {other!r:.60} and {session!r:.60} look alike, but count as "
                "different conversations"
            )
            break
    if len(sessions) == len(entries):
        notes.warn_of_misreading(
            "no session id comes twice; if these are ids of requests, see --session-field"
        )


def _check_scripts(entries: Sequence[LogEntry], notes: Notes) -> None:
    """A load generator repeats its data set or its system prompts, which session ids hide."""
    sessions: dict[int | str | None, list[LogEntry]] = {}
    for entry in entries:
        if entry.script is not None:
            sessions.setdefault(entry.session, []).append(entry)
    openers = {turns[0].script: turns[0] for turns in reversed(sessions.values())}
    repeats = [one[0] for one in sessions.values() if openers[one[0].script] is not one[0]]
    if repeats:
        computed = sum(turns[-1].input_length for turns in sessions.values())
        is_large = sum(first.input_length for first in repeats) * 10 > computed
        (notes.warn_of_misreading if is_large else notes.warn)(
            f"{len(repeats):,} of {len(sessions):,} conversations begin like another, and the log "
            "does not show how much they share, so an engine has more hits; give umbp size vLLM's "
            "own log of this run"
        )


def _check_order(entries: Sequence[LogEntry], notes: Notes) -> None:
    """A pool's size depends on how many other requests come between two turns."""
    turns = sum(1 for _ in later_turns(entries))
    at_once = sum(
        before.session == turn.session is not None and before.time == turn.time
        for before, turn in itertools.pairwise(entries)
    )
    if at_once * 4 > turns * 3 and len({entry.session for entry in entries} - {None}) > 1:
        notes.warn_of_misreading(
            f"{at_once:,} of {turns:,} later turns have no time of their own, and directly follow "
            "the turn before; if conversations overlap, the pool must be larger; see --time-field"
        )


def _check_lengths(entries: Sequence[LogEntry], notes: Notes) -> None:
    """Without hashes, only a growing prompt shows that a conversation goes on."""
    pairs = [(before, turn) for before, turn in later_turns(entries) if not turn.keys]
    shorter = [turn for before, turn in pairs if turn.input_length < before.input_length]
    if _is_common(shorter, pairs, share=1 / 4, session_share=1 / 3):
        notes.warn_of_misreading(
            f"{len(shorter):,} of {len(pairs):,} later turns are shorter than the turn before; "
            f"{IF_NEW_TOKENS}; {_IF_CACHED}; if a session id covers several conversations, the "
            "result is wrong; see --session-field; if clients drop old messages, only a log with "
            "hash_ids gives the right result"
        )
    equal = sum(turn.input_length == before.input_length for before, turn in pairs)
    if equal * 4 > len(pairs):
        notes.warn_of_misreading(
            f"{equal:,} of {len(pairs):,} later turns are as long as the turn before; if such "
            "lines repeat one request, the result is too high; give them the same request_id; "
            + IF_NEW_TOKENS
        )


def _check_growth(entries: Sequence[LogEntry], notes: Notes) -> None:
    """New tokens are seldom more than those of the turn before and its output. Prompts are."""
    pairs = list(later_turns(entries))
    longer = [
        turn
        for before, turn in pairs
        if turn.input_length > before.input_length + (before.output_length or 0)
    ]
    if _is_common(longer, pairs, share=3 / 4, session_share=3 / 4):
        notes.warn_of_misreading(
            f"{len(longer):,} of {len(pairs):,} later turns are long enough to hold the turn "
            "before; if they are whole prompts, omit --new-tokens-only"
        )


def _is_common(
    odd: Sequence[LogEntry],
    pairs: Sequence[tuple[LogEntry, LogEntry]],
    share: float,
    session_share: float,
) -> bool:
    """Returns whether such turns are common in the log, or in the sessions of one client."""
    turns = Counter(turn.session for _, turn in pairs)
    in_odd_sessions = sum(
        turns[session]
        for session, count in Counter(turn.session for turn in odd).items()
        if count > max(session_share * turns[session], 1)
    )
    return len(odd) > share * len(pairs) or in_odd_sessions > len(pairs) / 5


def _check_hashes(entries: Sequence[LogEntry], hash_tokens: int, notes: Notes) -> None:
    """Looks for sessions in which no prompt begins like an earlier one."""
    starts: set[tuple[int | str | None, bytes]] = set()
    continued: set[int | str | None] = set()
    fresh: Counter[int | str | None] = Counter()
    turns = 0
    for before, turn in later_turns([entry for entry in entries if entry.keys and not entry.chars]):
        turns += 1
        starts.add((before.session, before.keys[:8]))
        if (turn.session, turn.keys[:8]) in starts:
            continued.add(turn.session)
        # The hash of a block that is not full changes when the prompt grows.
        elif before.input_length >= min(hash_tokens, turn.input_length):
            fresh[turn.session] += 1
    apart = sum(count for session, count in fresh.items() if session not in continued)
    if apart * 4 > turns:
        notes.warn_of_misreading(
            f"{apart:,} of {turns:,} later turns share no hash with the turns before; "
            + IF_NEW_TOKENS
        )


def _warn_of_missing_hashes(entries: Sequence[LogEntry], hash_tokens: int, notes: Notes) -> None:
    """A gateway's session ids may be those of single requests, and then replace no hashes."""
    lines = [
        entry.number
        for entry in entries
        if not entry.keys and entry.session is not None and entry.input_length >= hash_tokens
    ]
    if lines and any(entry.keys for entry in entries):
        notes.warn(
            f"{len(lines):,} of {len(entries):,} requests (from line {min(lines)}) have no hashes, "
            "so only their session id shows what they share"
        )
