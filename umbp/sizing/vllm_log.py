# SPDX-License-Identifier: Apache-2.0
"""Reads the requests in vLLM's own log.

Equal token ids have equal KV only with the same salt, adapter, images, videos and sounds. vLLM logs
these in other lines than the ids, so they enter the keys after all lines are read.
"""

import itertools
import json
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from umbp.sizing.log import BadLog, LogEntry, Notes, chained, digest
from umbp.sizing.messages import is_medium
from umbp.sizing.prefixes import PREFIX_CHARS_MAX, pod_in, prefix_of

MARKER: Final = ", prompt_token_ids: "
"""With ``--enable-log-requests``, vLLM logs this for each request, after the prompt's text."""

_DAMAGED: Final = "the token ids are missing or damaged"
_END: Final = "], prompt_embeds shape: "
_START: Final = re.compile(
    r"(?:Received request|Request) (\S+)(?:(?: details)?: prompt: |( JSON body: ))|prompt: "
)
_ADAPTER: Final = re.compile(r"lora_request: LoRARequest\(lora_name=(.{1,500}?), lora_")
_RECEIVED: Final = re.compile(r"Received request (\S+): ")
_CUTS: Final = re.compile(r"non-default args: .*'max_log_len': (\d+)")
_PROCESS: Final = re.compile(r"pid=\d+")
_PLACEHOLDER: Final = re.compile(r"<(\|(image|video|audio|vision|media)|(start_of_)?image>)")
_RUN_TOKENS: Final = 16
"""vLLM repeats one token in the place of an image, at least this often."""
_JSON: Final = json.JSONDecoder(strict=False)


class _Body(NamedTuple):
    """Digests of what a request's JSON adds to its token ids."""

    salt: int = 0
    media: tuple[int, ...] = ()


class _Prompt(NamedTuple):
    entry: LogEntry
    runs: tuple[int, ...]  # The blocks in which a repeated token begins.
    lacks_body: bool  # It seems to have images, and no body has come before it.
    bodies: tuple[_Body, ...]  # The last ones that its process has logged before it.


class VllmLog:
    """Collects the prompts. ``is_seen``: some line is surely one of vLLM's."""

    def __init__(self, block_tokens: int, notes: Notes) -> None:
        self._block_tokens, self._notes = block_tokens, notes
        self._prompts: list[_Prompt] = []
        self._bodies: dict[str, _Body] = {}
        self._adapters: dict[str | None, int] = {}
        self._waiting: dict[str, list[_Body]] = defaultdict(list)
        self.is_seen = False

    def read(self, number: int, line: str) -> list[LogEntry] | None:
        """Returns the request in a line, if any. None: the line may have another format."""
        start = _START.search(line, 0, PREFIX_CHARS_MAX)
        if start and start[2]:
            if body := _body(line[start.end() :]):
                self._bodies[start[1]] = body
                self._waiting[_process(line[: start.start()])].append(body)
            return []
        # The last marker, because the prompt's text may contain one.
        marker_at = line.rfind(MARKER)
        if received := _RECEIVED.search(line, 0, PREFIX_CHARS_MAX):
            self.is_seen = True
            if adapter := _ADAPTER.search(line, max(marker_at, 0)):
                self._adapters[received[1]] = digest(adapter[1])
        return self._prompt(number, line, start, marker_at) if marker_at >= 0 else None

    def inspect(self, line: str) -> None:
        """Takes a line that has no request in any format."""
        self.is_seen |= "(APIServer pid=" in line
        if cut := _CUTS.search(line, 0, 1 << 16):
            raise BadLog(
                f"vLLM ran with --max-log-len {cut[1]}, which cuts the prompts in its log; run it "
                "without this flag"
            )

    def _prompt(
        self, number: int, line: str, start: re.Match[str] | None, marker_at: int
    ) -> list[LogEntry]:
        end = line.find(_END, marker_at)
        listed = line[marker_at + len(MARKER) + 1 : end].encode(errors="replace")
        if end < 0 or not listed or listed.translate(None, b"0123456789, "):
            self._notes.skip(number, _DAMAGED)
            return []
        # A time or a pod in the prompt's text must not count. JSON has fields after it, too.
        start = start if start and start.end() <= marker_at else None
        before = line[: start.start() if start else min(marker_at, 100)]
        prefix = prefix_of(line, (line[end:] if line.startswith("{") else "") + before)
        # A string for each token would take three times as long.
        ids, size = b", " + listed + b", " + bytes(8), self._block_tokens
        commas = np.flatnonzero(np.frombuffer(ids, np.uint8) == ord(","))
        ends = [*commas[:-1:size].tolist(), int(commas[-1])]
        keys = chained(ids[first:last] for first, last in itertools.pairwise(ends))
        entry = LogEntry(number, "", len(commas) - 1, 0, keys, request_id=start and start[1])
        entry.line_times, entry.pod = prefix
        # Only here, because the pod in front of a gateway's line is that of the gateway.
        entry.replica = (("pod", "pod", prefix.pod),) if prefix.pod else ()
        # The eight bytes from each comma hold a token's id.
        tokens: Any = np.ndarray(len(ids) - 7, np.uint64, ids, strides=1)[commas]
        changes = np.flatnonzero(np.r_[True, tokens[1:] != tokens[:-1]])
        runs = tuple((changes[:-1][np.diff(changes) >= _RUN_TOKENS] // size).tolist())
        waiting = self._waiting[_process(before)]
        has_text = not line.endswith("prompt: None", 0, marker_at)
        lacks_body = not waiting and (_PLACEHOLDER.search(line, 0, marker_at) if has_text else runs)
        self._prompts.append(_Prompt(entry, runs, bool(lacks_body), tuple(waiting[-2:])))
        del waiting[-1:], waiting[:-1]
        return [entry]

    def finish(self) -> None:
        """Gives different keys to equal ids whose KV differs, and says what remains unknown."""
        unsure = []
        for entry, runs, lacks_body, before in self._prompts:
            # A prompt's id adds a prefix to that of its body, and may add its number in a batch.
            own = (entry.request_id or "").partition("-")[2]
            names = entry.request_id or "", own, own.rpartition("-")[0]
            # The header X-Request-Id replaces it, and then only the order shows the body.
            bodies = tuple(self._bodies[one] for one in names if one in self._bodies)[:1] or before
            salt, media = bodies[-1] if bodies else _Body()
            is_placed = len(runs) == len(media)
            is_known = len(set(bodies)) == 1 if bodies else not lacks_body
            if not is_known or (len(media) > 1 and not is_placed):
                unsure.append(entry.number)
            blocks = runs if is_placed else (runs[:1] or (0,)) * len(media)
            extras = [(0, salt), (0, self._adapters.get(entry.request_id, 0))]
            _mix(entry, [*extras, *zip(blocks, media, strict=True)])
        count = len(self._prompts)
        if unsure:
            (self._notes.warn_of_misreading if len(unsure) * 10 > count else self._notes.warn)(
                f"the log does not show which images or which cache_salt {len(unsure):,} of "
                f"{count:,} prompts have (from line {unsure[0]}), so what they share is unknown; "
                "give umbp size a gateway's log with messages, or the log of vLLM 0.36 for "
                "requests without the header X-Request-Id"
            )
        if self._notes.skipped[_DAMAGED] > max(count / 10, 2):
            self._notes.warn_of_misreading(
                "many lines with token ids are damaged, as if a collector of logs had cut the "
                "longest prompts; raise its limit for a line"
            )


def _process(before: str) -> str:
    return pod_in(before) + "".join(_PROCESS.findall(before))


def _body(text: str) -> _Body | None:
    try:
        if text.startswith('{\\"'):  # The log itself is JSON.
            text = _JSON.raw_decode(f'"{text}')[0]
        found: Any = _JSON.raw_decode(text)[0]
        messages = found.get("messages") or found.get("input")
        contents = [one.get("content") for one in messages or () if isinstance(one, dict)]
        parts = [part for content in contents if isinstance(content, list) for part in content]
        salt = found.get("cache_salt")
        return _Body(digest(salt) if salt else 0, tuple(map(digest, filter(is_medium, parts))))
    except (ValueError, TypeError, AttributeError, RecursionError):
        return None


def _mix(entry: LogEntry, extras: Sequence[tuple[int, int]]) -> None:
    """Each (block, digest) changes the keys from that block on."""
    for place, (block, value) in enumerate(extras):
        if value:
            keys = np.frombuffer(entry.keys, np.uint64).copy()
            keys[block:] ^= np.uint64(digest((place, value)))
            entry.keys = keys.tobytes()
