# SPDX-License-Identifier: Apache-2.0
"""Reads a log, and gives equal keys to the blocks of requests that have equal prefixes."""

import contextlib
import heapq
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import attrs
import numpy as np
import xxhash

from umbp.backends.host.limits import memory_limits
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.sizing.checks import Uncounted, check_entries
from umbp.sizing.fields import BadLine, Fields, Record, listed, no_length
from umbp.sizing.files import (
    name_of,
    numbering,
    oldest_first,
    warn_of_idle_files,
    warn_of_overlap,
    without_copies,
)
from umbp.sizing.gen_ai import add_cached_tokens, without_agent_spans
from umbp.sizing.lines import NumberedLine, read_lines
from umbp.sizing.lives import find_lives
from umbp.sizing.load_generators import generator_of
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
from umbp.sizing.models import of_one_engine
from umbp.sizing.order import ONE_AFTER_THE_OTHER, by_field, by_line, has_durations
from umbp.sizing.prefixes import LinePrefix
from umbp.sizing.records import DAMAGED_PROMPT, NO_REQUEST, Prompt, Records
from umbp.sizing.replicas import find_replicas
from umbp.sizing.trimming import find_trimmed
from umbp.sizing.turns import join_turns, time_turns
from umbp.sizing.units import with_usual_unit
from umbp.utils.text import one_line

DEFAULT_BLOCK_TOKENS: Final = 64

_BLOCKS_MAX: Final = 2_000_000
_REQUEST_BLOCKS_MIN: Final = 128
"""In a log with more than ``_BLOCKS_MAX`` blocks, blocks are joined while the average request keeps
this many. A hit loses half a block on average, so this costs at most 0.4 % of the tokens."""
_BLOCK_BYTES: Final = 24
"""About the memory that a replay takes for each block of each request."""

_MANY_DAMAGED: Final = (
    "many lines with token ids are damaged, as if a collector of logs had cut the longest prompts; "
    "raise its limit for a line"
)
LESS_MEMORY: Final = "give it a shorter part of the log, or more memory"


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
        path: A file, or "-" for standard input, or the files of one log in any order.
        block_tokens: Tokens in a block, and for each hash of the log. None: the log decides.
        fields: The log's own names for "time", "input", "output", "session" or "hashes".
            "cached" lists, with commas, the fields whose tokens "input" leaves out, and "replica"
            those that name the replica of a request.
        time_format: How the log writes times, as for ``strptime``, or the unit of its numbers,
            such as "ms". Empty: in any usual way.
        new_tokens_only: Each turn leaves out the prompt and the output of the turn before.
        only_model: Reads only the requests for these models. Commas separate their names.
    """
    notes = Notes()
    known = Fields(fields or {}, notes)
    paths = oldest_first(map(Path, [path] if isinstance(path, str | os.PathLike) else path))
    if not paths:
        raise ConfigError("name at least one file with a log of requests")
    trimmed = set[int]()
    whole = f"the log of {len(paths)} files" if len(paths) > 1 else name_of(paths[0])
    with _naming(whole, paths):
        records, uncounted = Records(known, notes), Uncounted()
        entries, prompts = _entries(
            _in_files(paths, records, notes, progress),
            block_tokens or DEFAULT_BLOCK_TOKENS,
            uncounted,
            notes,
        )
        # vLLM's log may quote JSON, and a prompt in JSON may quote vLLM's log.
        is_vllm = len(prompts) >= max(len(entries), 1)
        for stray in entries if is_vllm else prompts:
            notes.skip(stray.number, NO_REQUEST)
        if not is_vllm and records.spans and not known.seen:
            raise ConfigError(f"{name_of(paths[0])} {records.spans.advice(paths)}")
        entries = prompts if is_vllm else _complete(entries, known, records, notes)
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
            if notes.skipped[DAMAGED_PROMPT] > max(len(entries) / 10, 2):
                notes.warn_of_misreading(_MANY_DAMAGED)
            entries = of_one_engine(entries, only_model, notes)
            hash_tokens = block_tokens or DEFAULT_BLOCK_TOKENS
        else:
            entries = _without_repeats(entries, notes)
            if not new_tokens_only:
                entries = of_one_engine(entries, only_model, notes)
            hash_tokens = block_tokens or _tokens_per_hash(entries, notes)
            trimmed = set() if new_tokens_only else find_trimmed(entries, notes)
            check_entries(entries, hash_tokens, uncounted, notes, new_tokens_only=new_tokens_only)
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
        _check_memory(_tokens(entries) // (hash_tokens * step))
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
    log = Log(builder.block_tokens, requests, notes, replicas, span)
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


def _in_files(
    paths: Sequence[Path], records: Records, notes: Notes, progress: Progress
) -> Iterator[tuple[int, int, Record | Prompt, LinePrefix]]:
    """Yields each record with the index of its file, and the number and the prefix of its line."""
    for file, path in enumerate(paths):
        lines = read_lines(path, notes, numbering(path) if len(paths) > 1 else int)
        with _naming(name_of(path), paths):
            yield from ((file, *found) for found in records.read(_with_progress(lines, progress)))


def _with_progress(lines: Iterable[NumberedLine], progress: Progress) -> Iterator[NumberedLine]:
    for count, line in enumerate(lines):
        if count % 64 == 0:
            progress(f"reading line {line[0]:,}")
        yield line


def _entries(
    records: Iterable[tuple[int, int, Record | Prompt, LinePrefix]],
    block_tokens: int,
    uncounted: Uncounted,
    notes: Notes,
) -> tuple[list[LogEntry], list[LogEntry]]:
    """Returns the requests in JSON, in pairs or in a table, and those in lines of vLLM."""
    entries, prompts, opened = [], [], []
    for file, number, record, prefix in records:
        if isinstance(record, Prompt):
            tokens = record.token_ids
            begins = range(0, len(tokens), block_tokens)
            keys = _chain(" ".join(tokens[begin : begin + block_tokens]) for begin in begins)
            entry = LogEntry(number, "", len(tokens), 0, keys, request_id=record.request_id)
            entry.file, (entry.line_times, entry.pod) = file, prefix
            # Only here, because the pod in front of a gateway's line is that of the gateway.
            entry.replica = (("pod", "pod", prefix.pod),) if prefix.pod else ()
            prompts.append(entry)
            continue
        try:
            line = record.line()
        except BadLine as reason:
            notes.skip(number, str(reason))
        except BadLog as error:
            raise BadLog(f"line {number}: {error}") from error
        else:
            output_tokens = line.output_length if record.columns.positions["output"] else None
            keys = _chain(line.hash_ids or (), record.scope)
            rest = line.session_id, record.request_id(), record.delay(), record.model()
            entries.append(
                LogEntry(number, line.timestamp, line.input_length, output_tokens, keys, *rest)
            )
            if record.columns.replicas:
                entries[-1].replica = record.replica()
            entries[-1].file, (entries[-1].line_times, entries[-1].pod) = file, prefix
            entries[-1].script = record.script()
            entries[-1].cached_tokens = record.cached_tokens()
            entries[-1].is_agent_span = record.is_agent_span()
            opened.append(record.opened)
            uncounted.observe(line.input_length, record.uncounted())
    if any(opened) and all(entry.session is None for entry in entries):
        notes.warn("took the session of each request from the last line before it that names one")
        for entry, session in zip(entries, opened, strict=True):
            entry.session = session
    return entries, prompts


def _chain(blocks: Iterable[int | str], scope: int = 0) -> bytes:
    """Returns a key for each block that depends on all blocks up to it."""
    key, digest = scope.to_bytes(8, "little") if scope else b"", xxhash.xxh3_64_digest
    return b"".join(
        [key := digest(key + str(one).encode(errors="surrogatepass")) for one in blocks]
    )


def _complete(
    entries: list[LogEntry], known: Fields, records: Records, notes: Notes
) -> list[LogEntry]:
    """Checks that the log has the fields for a replay. Returns the requests that have them."""
    if not known.seen and not records.has_lengths:
        raise BadLog(records.why_none())
    if any(entry.session for entry in entries):
        known.seen.add("session")
    for field in sorted(known.chosen.keys() - known.seen - {"input"}):
        raise BadLog(known.missing(field, records.names))
    for name in sorted(known.unseen_cached):
        raise BadLog(f"has no field {name!r} for --cached-field; {listed(records.names, 'input')}")
    for name in sorted(known.unseen_replicas):
        raise BadLog(f"has no field {name!r} for --replica-field; {listed(records.names)}")
    if not known.seen & {"session", "hashes"}:
        if {"local_tokens", "epoch"} <= set(records.names):
            raise BadLog(
                "is umbp's log of lookups, which does not show what prompts share; read it with "
                "umbp explain, and give umbp size the log of a gateway or of vLLM"
            )
        if (generator := generator_of(records.names)) and generator.if_no_session:
            raise BadLog(f"does not show what prompts share; {generator.if_no_session}")
        opening = (
            f"; --session-field also takes a field of the line that opens each conversation, and "
            f"for the first line, {listed(records.first_names)}"
        )
        raise BadLog(
            "has nothing that shows which requests share a prefix, such as session_id or hash_ids; "
            "name such a field with --session-field or --hashes-field; "
            + listed(records.names, "session")
            + opening * bool(records.first_names)
        )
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
    hashed = ((len(entry.keys) // 8, entry.input_length) for entry in entries if entry.keys)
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
    blocks_max = max(_BLOCKS_MAX, len(entries) * _REQUEST_BLOCKS_MIN)
    return max(1, _tokens(entries) // hash_tokens // blocks_max)


def _check_memory(blocks: int) -> None:
    """Beyond the limit of a container, Linux would end the process without a message."""
    needed, limits = blocks * _BLOCK_BYTES, memory_limits()
    if limits is not None and needed > limits.available_bytes:
        raise BadLog(
            f"needs about {format_size(needed)} of memory, and umbp has "
            f"{format_size(limits.available_bytes)}; {LESS_MEMORY}"
        )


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
        if entry.keys:
            ends = np.frombuffer(entry.keys, np.int64)[self._step - 1 :: self._step]
            return ends[: length // size].tobytes()
        if before is None:
            return b""
        last, keys, _ = before
        if length >= last.input_length + (last.output_length or 0):
            return keys
        # If the prompt is too short to contain the last output, the chat template has removed
        # reasoning.
        return keys[: last.input_length // size * 8]
