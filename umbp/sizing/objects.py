# SPDX-License-Identifier: Apache-2.0
"""Finds the requests in a JSON object: in its own fields, in its texts, and in its lists."""

import functools
import json
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

import msgspec

from umbp.sizing.fields import Fields
from umbp.sizing.log import Notes
from umbp.sizing.pairs import decoded, is_encoded, pairs_in
from umbp.sizing.spans import Spans, spans_like
from umbp.sizing.values import Record

Flat = dict[str, Any]

_DEPTH_MAX: Final = 8
OBJECT_START: Final = re.compile(r'\{\s*"')
_LAST_COMMA: Final = re.compile(r",\s*\}")
_OBJECT_TRIES: Final = 8
_JSON: Final = json.JSONDecoder(strict=False)

_MESSAGE_FIELDS: Final = ("log", "message", "MESSAGE", "msg", "textPayload", "line")
"""Where collectors of logs put the line that a program wrote."""
_CHAT_FIELDS: Final = ("prompt", "question", "messages", "content", "answer", "completion")
"""JSON in these fields of a request is what a user or a model wrote."""
_REQUEST_LISTS: Final = ("requests", "turns")
_OF_VLLM: Final = re.compile(r"\d\d-\d\d \d\d:\d\d:\d\d\S* \S*\[\S+\.py:\d+\]")
"""The messages of vLLM and of its plugins have pairs, but none is a request."""


class Objects:
    """Makes records of objects. ``names`` has the fields among which a user may have to choose."""

    def __init__(self, fields: Fields, notes: Notes) -> None:
        self._fields = fields
        self._notes = notes
        self._scopes = 0
        self._opened: str | None = None
        self._opening_type: object = None
        self._has_pairs = False
        self._all_names: dict[str, None] = {}
        self.names: Collection[str] = ()
        self.first_names: Sequence[str] = ()
        """The fields of an object before the first request, which may open its conversation."""
        self.spans: Spans | None = None

    def records(self, found: Any) -> list[Record]:
        """Returns the requests in any JSON value."""
        return list(self._records(found, {}, 0, _DEPTH_MAX))

    def request_pairs(self, text: str, *, is_inner: bool = False) -> tuple[Flat | None, bool]:
        """Returns the ``key=value`` pairs of a text if they may be a request, and if it is cut off.

        Any log has messages such as "limit input_tokens=4096", so a length alone is not enough.
        """
        if "=" not in text or _OF_VLLM.search(text, 0, 300):
            return None, False
        pairs, is_broken = pairs_in(text)
        own = _flattened(pairs)
        texts = self._in_texts(own, is_request=False)
        names = (*own, *texts)
        has = functools.partial(self._fields.has, names=names)
        is_first = not self._fields.seen
        if not has("input"):
            if is_first and len(names) > max(len(self.names), 2):
                self.names = names
            # The pairs of a request may be within the quotes of its message.
            inner = (own.get(name) for name in _MESSAGE_FIELDS if not is_inner)
            if not any(
                isinstance(one, str) and self.request_pairs(one, is_inner=True)[0] for one in inner
            ):
                return None, is_broken and self._has_pairs
        elif not (
            has("session") or has("hashes") or self._has_pairs or (is_first and has("output"))
        ):
            self.names = names if is_first else self.names
            return None, False
        self._has_pairs = True
        return (None if is_broken else pairs), is_broken

    def _records(self, found: Any, outer: Flat, scope: int, depth: int) -> Iterator[Record]:
        found = decoded(found)
        if isinstance(found, list) and depth:
            for item in found:
                yield from self._records(item, outer, scope, depth - 1)
        if not isinstance(found, dict) or not depth:
            return
        if not self._fields.seen:
            self.spans = self.spans or spans_like(found)
        own = _flattened(found)
        is_request = self._fields.has("input", tuple(own))
        texts = self._in_texts(own, is_request=is_request)
        if own.get("hash_id_scope") == "local":
            scope = self._scopes = self._scopes + 1
        has_inner = False
        for part in self._parts(own, texts, is_request=is_request):
            for record in self._records(part, outer | texts | own, scope, depth - 1):
                has_inner = True
                yield record
        if has_inner:
            return
        if columns := self._fields.columns(tuple(own), tuple(texts), tuple(outer)):
            self.names = columns.names
            values = (*own.values(), *texts.values(), *outer.values())
            yield Record(columns, values, scope=scope, opened=self._opened)
            return
        if not self._fields.seen:
            # The widest object may be a file that a tool has read, so the names of all count.
            names = own | texts | outer
            self._fields.note_counts(names.items())
            self._all_names.update(dict.fromkeys(names))
            self.names = self._all_names.keys()
        self._open(own | texts)

    def _open(self, found: Flat) -> None:
        """Remembers the conversation that an object without a request may open."""
        if not self._fields.seen:
            self.first_names = self.first_names or tuple(found)
        # Other types of events may have the same field, with an id of their own.
        if "session" in self._fields.seen or (
            self._opened and found.get("type") != self._opening_type
        ):
            return
        if session := self._fields.chosen_session(found):
            self._opened, self._opening_type = session, found.get("type")

    def _in_texts(self, own: Flat, *, is_request: bool) -> Flat:
        """Returns the fields of the JSON that an object's fields hold as text."""
        texts: Flat = {}
        for name, value in own.items():
            if not is_encoded(value) or (is_request and name.rpartition(".")[2] in _CHAT_FIELDS):
                continue
            if (found := decoded(value)) is not value:
                texts |= _flattened({name: found}, opens_texts=True)
            elif is_request:
                self._notes.warn(f"the field {name!r} has JSON that is unfinished or damaged")
        return texts

    def _parts(self, own: Flat, texts: Flat, *, is_request: bool) -> Iterator[list[Any]]:
        """Yields the lists in an object that may have requests."""
        lines = [name for name in _MESSAGE_FIELDS if isinstance(own.get(name), str)]
        if not is_request:
            for name in lines:
                yield values_in(own[name])[0] or [self.request_pairs(own[name])[0]]
        has_length = is_request or self._fields.has("input", tuple(texts))
        for name, value in (own | texts).items():
            is_list = isinstance(value, list) and value and name.partition(".")[0] not in lines
            if is_list and (not has_length or self._stands_alone(name, value[0])):
                yield value

    def _stands_alone(self, list_name: str, item: Any) -> bool:
        """Tells a request below the totals of its list from a detail of one request."""
        if list_name.rpartition(".")[2] in _REQUEST_LISTS:
            return True
        names = tuple(_flattened(item)) if isinstance(item, dict) else ()
        return any(self._fields.has(field, names) for field in ("time", "session", "hashes"))


def values_in(line: str) -> tuple[list[Any], bool]:
    """Returns the JSON values in a line, and whether a part of it is broken JSON."""
    try:
        whole = msgspec.json.decode(line)
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        pass
    else:
        return whole if isinstance(whole, list) else [whole], False
    # Text may stand around an object, and a writer that was killed leaves half of one.
    line = _LAST_COMMA.sub("}", line)
    objects, position, failures = [], 0, 0
    while failures < _OBJECT_TRIES and (start := OBJECT_START.search(line, position)):
        try:
            found, position = _JSON.raw_decode(line, start.start())
        except (ValueError, RecursionError):
            position, failures = start.end(), failures + 1
        else:
            objects.append(found)
    return objects, failures > 0


def _flattened(found: Flat, depth: int = _DEPTH_MAX, *, opens_texts: bool = False) -> Flat:
    """Names the fields of nested objects like ``usage.prompt_tokens``."""
    flat: Flat = {}
    for name, given in found.items():
        value = decoded(given) if opens_texts and name not in _CHAT_FIELDS else given
        if isinstance(value, dict) and value and depth:
            inner = _flattened(value, depth - 1, opens_texts=opens_texts)
            flat |= {f"{name}.{key}": one for key, one in inner.items()}
        else:
            flat[str(name)] = value
    return flat
