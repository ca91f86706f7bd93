# SPDX-License-Identifier: Apache-2.0
"""Replays a log of requests, and finds out how many prompt tokens a pool would restore.

The simulated pool evicts like backend ``memory``, but holds no KV. The simulated prefix cache of
the GPU evicts like vLLM: the least recently used blocks first, and a request's last blocks before
its first. The simulation runs one request at a time, so the speed of the GPU does not matter.
"""

import itertools
import re
from collections import OrderedDict
from collections.abc import Hashable, Iterable, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Final

import attrs
import msgspec

from umbp.backends.pool.arena import Arena
from umbp.backends.pool.object_index import ObjectIndex
from umbp.errors import ConfigError

DEFAULT_BLOCK_TOKENS: Final = 64
UNLIMITED_BYTES: Final = 1 << 62

_VLLM_PROMPT: Final = re.compile(r"prompt_token_ids: \[([\d, ]+)\], prompt_embeds shape: \S+$")
"""With ``--enable-log-requests``, vLLM logs a line for each request. The line ends like this."""


class Line(msgspec.Struct):
    """One request of a log. ``hash_ids`` or ``session_id`` shows which requests share a prefix.

    ``hash_ids`` has a hash for each block of the prompt. Requests with the same ``session_id`` are
    one conversation, in which each prompt begins with the previous prompt.
    """

    timestamp: float | str
    input_length: Annotated[int, msgspec.Meta(ge=1)]
    output_length: Annotated[int, msgspec.Meta(ge=0)]
    hash_ids: list[int | str] | None = None
    session_id: int | str | None = None


@attrs.frozen
class Request:
    """One request, as the simulated caches see it."""

    prompt_tokens: int
    kv_tokens: int  # Tokens with KV when the request ends: all but the last of the answer.
    keys: Sequence[bytes]  # One key for each full block of KV. Equal keys mean equal prefixes.


@attrs.frozen
class Log:
    """All requests of a log, in order."""

    block_tokens: int
    requests: Sequence[Request]

    @property
    def prompt_tokens(self) -> int:
        return sum(request.prompt_tokens for request in self.requests)


def read_log(path: Path, block_tokens: int | None = None) -> Log:
    """Reads a trace with hashes, an access log with session ids, or vLLM's own log.

    If ``block_tokens`` is None, a block has as many tokens as one hash of the trace covers.
    """
    lines = []
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            for number, text in enumerate(file, 1):
                try:
                    line = _read_line(text)
                except msgspec.MsgspecError as error:
                    raise ConfigError(f"{path}, line {number}: {error}") from error
                if line is not None:
                    lines.append(line)
        lines.sort(key=attrgetter("timestamp"))
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    except TypeError as error:
        raise ConfigError(f"{path}: write all timestamps as numbers, or all as text") from error
    if not lines:
        raise ConfigError(f"{path} has no requests; docs/sizing.md lists the formats")
    block_tokens = block_tokens or _tokens_per_hash(lines) or DEFAULT_BLOCK_TOKENS
    builder = _Builder(block_tokens)
    return Log(block_tokens, [builder.request(line) for line in lines])


def _read_line(text: str) -> Line | None:
    """Returns the request in a line, or None if the line has no request."""
    if text.startswith("{"):
        line = msgspec.json.decode(text, type=Line)
        if line.hash_ids is None and line.session_id is None:
            raise msgspec.ValidationError("Object has neither `hash_ids` nor `session_id`")
        return line
    found = _VLLM_PROMPT.search(text)
    if found is None:
        return None
    tokens = found[1].split(", ")
    begins = range(0, len(tokens), DEFAULT_BLOCK_TOKENS)
    hashes = [hash(tuple(tokens[begin : begin + DEFAULT_BLOCK_TOKENS])) for begin in begins]
    return Line(0.0, len(tokens), 0, list(hashes))


def _tokens_per_hash(lines: Iterable[Line]) -> int | None:
    """Estimates how many tokens a hash covers. Returns None if the log has no hashes."""
    longest = max(lines, key=lambda line: len(line.hash_ids or ()))
    length, count = longest.input_length, len(longest.hash_ids or ())
    if not count:
        return None
    # Some traces also have a hash for the last, partly filled block of a prompt.
    powers = (1 << power for power in reversed(range(length.bit_length())))
    fitting = (size for size in powers if count in (length // size, -(-length // size)))
    return next(fitting, round(length / count))


class _Builder:
    """Builds requests from a log. Blocks with the same prefix get the same key."""

    def __init__(self, block_tokens: int) -> None:
        self._block_tokens = block_tokens
        self._keys: dict[tuple[bytes, Hashable], bytes] = {}
        self._sessions: dict[int | str, tuple[Line, list[Hashable]]] = {}

    def request(self, line: Line) -> Request:
        blocks = self._known_blocks(line)
        # All further blocks are new: they equal no earlier block.
        kv_tokens = line.input_length + max(line.output_length - 1, 0)
        blocks += [object() for _ in range(kv_tokens // self._block_tokens - len(blocks))]
        if line.session_id is not None:
            self._sessions[line.session_id] = line, blocks
        return Request(line.input_length, kv_tokens, self._chain(blocks))

    def _known_blocks(self, line: Line) -> list[Hashable]:
        """Returns the blocks at the start of a prompt that earlier requests may share."""
        size, length = self._block_tokens, line.input_length
        if line.hash_ids is not None:
            return list(line.hash_ids[: length // size])
        if line.session_id not in self._sessions:
            return []
        last, blocks = self._sessions[line.session_id]
        if length >= last.input_length + last.output_length:
            return blocks[:]
        # If the prompt is too short to contain the last answer, the chat template has removed
        # reasoning. If it is shorter than the last prompt, a new conversation begins.
        return blocks[: last.input_length // size] if length >= last.input_length else []

    def _chain(self, blocks: Iterable[Hashable]) -> list[bytes]:
        keys = []
        key = b""
        for block in blocks:
            key = self._keys.setdefault((key, block), len(self._keys).to_bytes(8, "little"))
            keys.append(key)
        return keys


def gpu_hits(log: Log, gpu_tokens: int) -> list[int]:
    """Returns, for each request, how many blocks of its prompt are in the GPU's prefix cache."""
    room = gpu_tokens // log.block_tokens
    cached: OrderedDict[bytes, None] = OrderedDict()
    hits = []
    for request in log.requests:
        hits.append(_leading(map(cached.__contains__, _reusable(log, request))))
        for key in reversed(request.keys):
            cached[key] = None
            cached.move_to_end(key)
        # The last block takes room while the request runs, even if it is not full.
        has_rest = request.kv_tokens % log.block_tokens > 0
        while len(cached) > max(room - has_rest, 0):
            cached.popitem(last=False)
    return hits


def restored_tokens(log: Log, hits: Sequence[int], pool_bytes: int, block_bytes: int) -> int:
    """Returns how many tokens a pool restores. ``hits`` is the result of ``gpu_hits``."""
    pool = ObjectIndex(Arena(pool_bytes))
    blocks = 0
    for request, hit in zip(log.requests, hits, strict=True):
        wanted = _reusable(log, request)[hit:]
        found = _leading(pool.contains(wanted))
        pool.unpin(pool.pin(wanted[:found], [block_bytes] * found))
        # umbp stores only blocks that vLLM computes: first the prompt's, then the answer's.
        prompt_end = request.prompt_tokens // log.block_tokens
        for computed in (request.keys[hit + found : prompt_end], request.keys[prompt_end:]):
            pool.publish(pool.reserve(computed, block_bytes))
        blocks += found
    return blocks * log.block_tokens


def _reusable(log: Log, request: Request) -> Sequence[bytes]:
    """Returns the keys of all full blocks before the last token, which vLLM always computes."""
    return request.keys[: max(request.prompt_tokens - 1, 0) // log.block_tokens]


def _leading(present: Iterable[bool]) -> int:
    return sum(1 for _ in itertools.takewhile(bool, present))
