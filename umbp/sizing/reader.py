# SPDX-License-Identifier: Apache-2.0
"""Reads a log, and gives equal keys to the blocks of requests that have equal prefixes."""

import contextlib
import heapq
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import attrs
import numpy as np

from umbp.errors import ConfigError
from umbp.sizing.checks import check_entries, engine_hits
from umbp.sizing.entries import DEFAULT_BLOCK_TOKENS, REQUEST_BLOCKS_MIN, Entries
from umbp.sizing.fields import Fields
from umbp.sizing.files import (
    name_of,
    numbering,
    oldest_first,
    warn_of_idle_files,
    warn_of_overlap,
    without_copies,
)
from umbp.sizing.gen_ai import add_cached_tokens, without_agent_spans
from umbp.sizing.lines import read_lines
from umbp.sizing.lives import find_lives
from umbp.sizing.log import (
    BadLog,
    Log,
    LogEntry,
    LoggedRequest,
    Notes,
    PackedKeys,
    Progress,
    quiet,
    tracked,
)
from umbp.sizing.messages import Prefixes, drop_untrue_messages
from umbp.sizing.models import of_one_engine
from umbp.sizing.order import ONE_AFTER_THE_OTHER, by_field, by_line, has_durations
from umbp.sizing.records import DAMAGED_JSON, NO_REQUEST
from umbp.sizing.replicas import find_replicas
from umbp.sizing.trimming import find_trimmed
from umbp.sizing.turns import join_turns, time_turns
from umbp.sizing.units import with_usual_unit
from umbp.sizing.values import no_length
from umbp.utils.text import one_line

_BLOCKS_MAX: Final = 2_000_000
"""A log with more blocks gets larger ones."""


def read_log(  # noqa: PLR0913 - keyword-only
    path: Path | Sequence[Path],
    block_tokens: int | None = None,
    *,
    fields: Mapping[str, str] | None = None,
    time_format: str = "",
    new_tokens_only: bool = False,
    only_model: str = "",
    progress: Progress = quiet,
) -> Log:
    """Reads a trace with hashes, an access log with session ids, or vLLM's own log.

    Raises ``ConfigError`` if the log cannot be replayed. ``Log.notes`` says what was skipped.

    Args:
        path: A file, a folder, "-" for standard input, or the files of one log in any order.
        block_tokens: Tokens in a block, and for each hash of the log. None: the log decides.
        fields: The log's own names for "time", "input", "output", "session", "hashes" or
            "messages". "cached" lists, with commas, the fields whose tokens "input" leaves out, and
            "replica" those that name the replica of a request.
        time_format: How the log writes times, as for ``strptime``, or the unit of its numbers,
            such as "ms". Empty: in any usual way.
        new_tokens_only: Each turn leaves out the prompt and the output of the turn before.
        only_model: Reads only the requests for these models. Commas separate their names.
    """
    notes = Notes()
    known = Fields(fields or {}, notes)
    paths = oldest_first(map(Path, [path] if isinstance(path, str | os.PathLike) else path))
    if not paths:
        raise ConfigError(
            "found no log; in a folder, umbp reads only files such as *.jsonl and *.log"
        )
    trimmed = set[int]()
    whole = f"the log of {len(paths)} files" if len(paths) > 1 else name_of(paths[0])
    with _naming(whole, paths):
        found = Entries(known, notes, block_tokens, only_model)
        for file, one in enumerate(paths):
            with _naming(name_of(one), paths):
                lines = read_lines(one, notes, numbering(one) if len(paths) > 1 else int)
                found.read(file, lines, progress)
        entries, prompts, records = found.entries, found.prompts, found.records
        # vLLM's log may quote JSON, and a prompt in JSON may quote vLLM's log.
        is_vllm = len(prompts) >= max(len(entries), 1)
        if is_vllm:
            entries = prompts
            found.vllm.finish()
            # Most of its lines are about other things.
            del notes.skipped[NO_REQUEST], notes.skipped[DAMAGED_JSON]
        else:
            for stray in prompts:
                notes.skip(stray.number, NO_REQUEST)
            if records.spans and not known.seen:
                raise ConfigError(f"{name_of(paths[0])} {records.spans.advice(paths)}")
            found.check_fields()
            entries = _complete(entries, known, notes)
        entries = without_agent_spans(entries, notes)
        if not new_tokens_only:
            add_cached_tokens(entries, notes)
        if len(paths) > 1:
            warn_of_idle_files(paths, entries, notes)
            entries = without_copies(entries, notes)
        if (
            is_vllm
            or "time" not in known.seen
            or (known.may_time_be_duration and has_durations(entries, notes))
        ):
            entries, span = by_line(entries, time_format, notes, progress)
        else:
            is_placed = new_tokens_only and time_turns(entries)
            entries, span = by_field(entries, time_format or known.time_unit, notes, progress)
            span = attrs.evolve(span, has_placed_turns=is_placed)
        if is_vllm:
            entries = of_one_engine(entries, only_model, notes)
            hash_tokens = block_tokens or DEFAULT_BLOCK_TOKENS
        else:
            entries = _without_repeats(entries, notes)
            if not new_tokens_only:
                entries = of_one_engine(entries, only_model, notes)
            drop_untrue_messages(entries, notes)
            hash_tokens = block_tokens or _tokens_per_hash(entries, notes)
            trimmed = set() if new_tokens_only else find_trimmed(entries, notes)
            check_entries(
                entries, hash_tokens, found.uncounted, notes, new_tokens_only=new_tokens_only
            )
            if new_tokens_only:
                join_turns(entries)
                # Only now, because a prompt also holds the turns that went to another model.
                entries = of_one_engine(entries, only_model, notes)
        span = with_usual_unit(span, entries, hash_tokens)
        replicas = find_replicas(entries, notes, is_chosen=bool(known.replicas))
        if known.replicas and replicas is None:
            raise BadLog(f"names no replica in --replica-field {','.join(known.replicas)}; omit it")
        if replicas is None:
            warn_of_overlap(entries, len(paths), notes)
        elif not span.seconds and replicas.at_once == 1 < replicas.count:
            notes.warn_of_misreading(ONE_AFTER_THE_OTHER)
        step = 1 if block_tokens else _hashes_per_block(entries, hash_tokens)
        found.limits.check_memory(_tokens(entries) // (hash_tokens * step))
    builder = _Builder(hash_tokens, step)
    requests = [
        builder.request(entry, is_trimmed=at in trimmed)
        for at, entry in enumerate(tracked(entries, "finding prefixes", progress))
    ]
    if builder.detours:
        notes.warn(
            f"took shorter prompts for side requests in {len(builder.detours):,} places (from line "
            f"{min(builder.detours)}), because a longer conversation goes on after them"
        )
    log = Log(builder.block_tokens, requests, notes, replicas, span, None, engine_hits(entries))
    return attrs.evolve(log, lives=find_lives(log, progress))


@contextlib.contextmanager
def _naming(name: str, paths: Sequence[Path]) -> Iterator[None]:
    """Puts a name in front of a refusal. Among several files, a line's number has its own."""
    try:
        yield
    except BadLog as error:
        message = one_line(error)
        if not message.startswith("line"):
            raise ConfigError(f"{name} {message}") from error
        raise ConfigError(message if len(paths) > 1 else f"{name}, {message}") from error


def _complete(entries: list[LogEntry], known: Fields, notes: Notes) -> list[LogEntry]:
    """Returns the requests that have all fields for a replay."""
    if "output" in known.seen:
        for entry in entries:
            if entry.output_length is None:
                notes.skip(entry.number, no_length("output"))
        entries = [entry for entry in entries if entry.output_length is not None]
    if not entries:
        raise BadLog("; ".join(["has no requests", *notes.lines()]))
    if "output" not in known.seen:
        notes.warn("found no output_length, so decode KV is not counted; see --output-field")
    return entries


def _without_repeats(entries: Sequence[LogEntry], notes: Notes) -> list[LogEntry]:
    """Makes one request of the lines that have the same request id and the same prompt."""
    requests: dict[object, LogEntry] = {}
    for at, entry in enumerate(entries):
        same = entry.request_id, entry.session, entry.input_length, entry.keys
        first = requests.setdefault(same if entry.request_id else at, entry)
        if first is not entry:
            notes.skip(entry.number, "the request id and the prompt repeat those of another line")
            # Each part of an output counts the tokens so far.
            first.output_length = max(first.output_length or 0, entry.output_length or 0)
    ids = Counter(entry.request_id for entry in requests.values() if entry.request_id)
    for request_id, count in ids.most_common(1):
        if count > 1:
            notes.warn(
                f"request ids such as {request_id!r:.60} repeat with another prompt or session; "
                "each of these lines counts as a request"
            )
    return list(requests.values())


def _tokens_per_hash(entries: Sequence[LogEntry], notes: Notes) -> int:
    """Finds out how many tokens a hash covers. The longest prompts vote, as one may be damaged."""
    hashed = (
        (len(entry.keys) // 8, entry.input_length)
        for entry in entries
        if entry.keys and not entry.chars
    )
    longest = heapq.nlargest(100, hashed)
    if not longest:
        return DEFAULT_BLOCK_TOKENS

    def votes(size: int) -> int:
        # Some traces also have a hash for the last, partly filled block of a prompt.
        return sum(count in (length // size, -(-length // size)) for count, length in longest)

    bits = max(length for _, length in longest).bit_length()
    powers = [1 << power for power in reversed(range(bits))]
    ratios = [max(round(length / count), 1) for count, length in longest]
    size = max(powers + ratios, key=votes)
    if votes(size) * 2 <= len(longest):
        notes.warn_of_misreading(
            f"the numbers of hashes do not fit the lengths; assumed {size} tokens for each "
            "hash; see --block-tokens"
        )
    return size


def _tokens(entries: Sequence[LogEntry]) -> int:
    return sum(entry.input_length + (entry.output_length or 0) for entry in entries)


def _hashes_per_block(entries: Sequence[LogEntry], hash_tokens: int) -> int:
    blocks_max = max(_BLOCKS_MAX, len(entries) * REQUEST_BLOCKS_MIN)
    return max(1, _tokens(entries) // hash_tokens // blocks_max)


class _LastTurn(NamedTuple):
    """The last request of a conversation so far."""

    entry: LogEntry
    keys: bytes
    is_first: bool


class _Builder:
    """Builds requests from a log. Blocks with the same prefix get the same key."""

    def __init__(self, hash_tokens: int, hashes_per_block: int) -> None:
        self.block_tokens = hash_tokens * hashes_per_block
        self._step = hashes_per_block
        self._new_keys = 0
        self._prefixes = Prefixes()
        # The conversations of a session, each with shorter prompts than the one that it interrupts.
        self._sessions: dict[int | str, list[_LastTurn]] = {}
        self.detours: list[int] = []
        """The lines after which a session returns to an interrupted conversation."""

    def request(self, entry: LogEntry, *, is_trimmed: bool = False) -> LoggedRequest:
        turns = [] if entry.session is None else self._sessions.setdefault(entry.session, [])
        if is_trimmed:
            turns.clear()
        before = self._take_turn_before(entry, turns)
        keys = self._known_keys(entry, before)
        # All further blocks are new: they equal no earlier block.
        kv_tokens = entry.input_length + max((entry.output_length or 0) - 1, 0)
        first = self._new_keys
        self._new_keys += kv_tokens // self.block_tokens - len(keys) // 8
        keys += np.arange(first, self._new_keys, dtype=np.int64).tobytes()
        if entry.chars:
            self._prefixes.add(entry, keys)
        turns.append(_LastTurn(entry, keys, is_first=before is None))
        packed = PackedKeys(keys)
        return LoggedRequest(entry.input_length, kv_tokens, packed, entry.session, entry.moment)

    def _take_turn_before(self, entry: LogEntry, turns: list[_LastTurn]) -> _LastTurn | None:
        """Removes the turns that a prompt could continue, and returns the most likely one."""
        fitting = []
        while turns and turns[-1].entry.input_length <= entry.input_length:
            fitting.append(turns.pop())
        if not fitting:
            return None
        # A conversation that has grown to nearly this length has replaced the ones before it.
        grown = (
            turn
            for turn in fitting
            if not turn.is_first and 4 * turn.entry.input_length >= 3 * entry.input_length
        )
        before = next(grown, fitting[-1])
        if before is not fitting[0] and not entry.keys:
            self.detours.append(fitting[0].entry.number)
        return before

    def _known_keys(self, entry: LogEntry, before: _LastTurn | None) -> bytes:
        """Returns the keys at the start of a prompt that earlier requests may share."""
        size, length = self.block_tokens, entry.input_length
        if entry.chars:
            tokens, keys = self._prefixes.shared(entry)
            return keys[: tokens // size * 8]
        if entry.keys:
            ends = np.frombuffer(entry.keys, np.int64)[self._step - 1 :: self._step]
            return ends[: length // size].tobytes()
        if before is None:
            return b""
        return before.keys[: before.entry.shared_with(entry) // size * 8]
