# SPDX-License-Identifier: Apache-2.0
"""Collects the requests in a log's lines, and refuses a log that lacks a field or is too large."""

from collections.abc import Iterable, Iterator
from typing import Final

from umbp.sizing.checks import Uncounted
from umbp.sizing.fields import Fields, listed
from umbp.sizing.limits import TRIAL_LINES, Limits
from umbp.sizing.lines import NumberedLine
from umbp.sizing.load_generators import generator_of
from umbp.sizing.log import BadLog, LogEntry, Notes, Progress, chained
from umbp.sizing.messages import add_pieces
from umbp.sizing.prefixes import LinePrefix
from umbp.sizing.records import Records
from umbp.sizing.values import BadLine, Record
from umbp.sizing.vllm_log import VllmLog

DEFAULT_BLOCK_TOKENS: Final = 64
REQUEST_BLOCKS_MIN: Final = 128
"""The blocks of a large log are joined while the average request keeps this many. A hit loses half
a block on average, so this costs at most 0.4 % of the tokens."""

_SAMPLED_ENTRIES: Final = 1000
"""How many requests are searched for hashes under an unknown name."""


class Entries:
    """``prompts`` has the requests in lines of vLLM, and ``entries`` all others."""

    def __init__(self, fields: Fields, notes: Notes, block_tokens: int | None, models: str) -> None:
        self._fields, self._notes, self._models = fields, notes, models.casefold()
        self._opened: list[str | None] = []
        self._blocks = 0
        self.vllm = VllmLog(block_tokens or DEFAULT_BLOCK_TOKENS, notes)
        self.records = Records(fields, self.vllm, notes)
        self.limits, self.uncounted = Limits(), Uncounted()
        self.entries: list[LogEntry] = []
        self.prompts: list[LogEntry] = []

    def read(self, file: int, lines: Iterable[NumberedLine], progress: Progress) -> None:
        for number, record, prefix in self.records.read(self._counted(lines, progress)):
            if isinstance(record, LogEntry):
                self.prompts.append(entry := record)
            else:
                try:
                    self.entries.append(entry := self._entry(number, record, prefix))
                except BadLine as reason:
                    self._notes.skip(number, str(reason))
                    continue
                except BadLog as error:
                    raise BadLog(f"line {number}: {error}") from error
            entry.file = file
            # The least that the replay will take. Only the whole log shows the size of its blocks.
            if not self._models or (entry.model or "").casefold() in self._models:
                hash_count = 0 if entry.chars else len(entry.keys) // 8
                blocks = hash_count or entry.input_length // DEFAULT_BLOCK_TOKENS
                self._blocks += min(blocks, REQUEST_BLOCKS_MIN)
            self.limits.add_request(entry)
            self.limits.check_memory(self._blocks)

    def _counted(self, lines: Iterable[NumberedLine], progress: Progress) -> Iterator[NumberedLine]:
        for line in lines:
            if self.limits.lines % 64 == 0:
                progress(f"reading line {line[0]:,}")
            self.limits.add_line()
            is_other = self.prompts or self.vllm.is_seen or self.records.spans
            if self.limits.lines == TRIAL_LINES and not is_other:
                self._refuse_missing_fields()
            yield line

    def _entry(self, number: int, record: Record, prefix: LinePrefix) -> LogEntry:
        line = record.line()
        output_tokens = line.output_length if record.columns.positions["output"] else None
        hashes = (str(one).encode(errors="surrogatepass") for one in line.hash_ids or ())
        keys = chained(hashes, record.scope)
        rest = line.session_id, record.request_id(), record.delay(), record.model()
        entry = LogEntry(number, line.timestamp, line.input_length, output_tokens, keys, *rest)
        if not keys and len(self.entries) < _SAMPLED_ENTRIES:
            self._doubt_unread_hashes(record, line.input_length)
        if not keys and (found := record.messages()):
            # Another name may be that of an adapter.
            add_pieces(entry, found[0], scope=((entry.model or "").casefold(), found[1]))
            self._fields.seen.add("messages")
        if record.columns.replicas:
            entry.replica = record.replica()
        entry.line_times, entry.pod = prefix
        entry.script = None if entry.chars else record.script()
        entry.cached_tokens, entry.hit_tokens = record.cached_tokens(), record.hit_tokens()
        entry.is_like_anthropic = record.columns.is_like_anthropic
        entry.is_agent_span = record.is_agent_span()
        self._opened.append(record.opened)
        self.uncounted.observe(line.input_length, record.uncounted())
        return entry

    def _doubt_unread_hashes(self, record: Record, prompt_tokens: int) -> None:
        if self._fields.chosen.keys() & {"hashes", "session", "messages"}:
            return
        for name in record.unread_hashes(prompt_tokens):
            self._notes.warn_of_misreading(
                f"did not read the field {name!r}, which looks like the hashes of blocks; if it "
                "has them, name it with --hashes-field, and otherwise give --session-field or "
                "--messages-field"
            )

    def check_fields(self) -> None:
        """Raises ``BadLog`` if the whole log lacks a field for a replay."""
        if any(self._opened) and all(entry.session is None for entry in self.entries):
            self._notes.warn(
                "took the session of each request from the last line before it that names one"
            )
            for entry, session in zip(self.entries, self._opened, strict=True):
                entry.session = session
        self._refuse_missing_fields()

    def _refuse_missing_fields(self) -> None:
        known, records = self._fields, self.records
        if not known.seen and not records.has_lengths:
            raise BadLog(records.why_none())
        seen = known.seen | ({"session"} if any(self._opened) else set())
        for field in sorted(known.chosen.keys() - seen - {"input"}):
            raise BadLog(known.missing(field, records.names))
        for name in sorted(known.unseen_cached):
            names = listed(records.names, "input")
            raise BadLog(f"has no field {name!r} for --cached-field; {names}")
        for name in sorted(known.unseen_replicas):
            raise BadLog(f"has no field {name!r} for --replica-field; {listed(records.names)}")
        if not seen & {"session", "hashes", "messages"}:
            if {"local_tokens", "epoch"} <= set(records.names):
                raise BadLog(
                    "is umbp's log of lookups, which does not show what prompts share; read it "
                    "with umbp explain, and give umbp size the log of a gateway or of vLLM"
                )
            if (generator := generator_of(records.names)) and generator.if_no_session:
                raise BadLog(f"does not show what prompts share; {generator.if_no_session}")
            opening = (
                "; --session-field also takes a field of the line that opens each conversation, "
                f"and for the first line, {listed(records.first_names)}"
            )
            raise BadLog(
                "has nothing that shows which requests share a prefix, such as messages, "
                "session_id or hash_ids; name such a field with --messages-field, --session-field "
                "or --hashes-field; "
                + listed(records.names, "session")
                + opening * bool(records.first_names)
            )
