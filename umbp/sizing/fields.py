# SPDX-License-Identifier: Apache-2.0
"""Finds the time, the lengths and the ids of a request among the fields of a record."""

import functools
import re
import textwrap
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Final

from umbp.errors import UsageError
from umbp.sizing import gen_ai
from umbp.sizing.load_generators import generator_of, other_file
from umbp.sizing.log import Notes
from umbp.sizing.replicas import REPLICA_NAMES
from umbp.sizing.units import unit_in_name
from umbp.sizing.values import Columns, session_id

NAMES: Final = {
    "time": (
        *("timestamp", "start_time", "started_at", "arrival_time", "created_at", "created"),
        *("datetime", "time_local", "time_iso8601", "asctime", "ts", "time", "date"),
        "__REALTIME_TIMESTAMP",  # journalctl -o json
    ),
    "input": (
        *("input_length", "input_len", "input_tokens", "prompt_tokens", "prompt_length"),
        *("prompt_len", "context_tokens", "request_tokens", "tokens_prompt"),
        "usage_details.input",  # Langfuse
    ),
    "output": (
        *("output_length", "output_len", "output_tokens", "completion_tokens"),
        *("generated_tokens", "response_tokens", "tokens_completion", "usage_details.output"),
    ),
    "session": ("session_id", "session", "conversation_id", "conversation", "conv_id", "chat_id"),
    "hashes": ("hash_ids", "block_hashes", "prefix_block_hashes", "input_sequence_hashes"),
    "messages": ("messages",),
}
"""Usual names of each field. The first is umbp's own. The flag ``--KEY-field`` names another."""

_LISTS: Final = ("cached", "replica")
"""The flags of these fields take several names."""
_SHORT_NAMES: Final = {"time": "t", "input": "in", "output": "out", "hashes": "hash_ids"}
"""The names in traces of agents. They count only together, because each alone says too little."""
_ARRIVAL_OF_DYNAMO: Final = "request_received_ms"
"""The ``timestamp`` of its traces is that of a request's end."""
_BAILIAN_MARKER: Final = "parent_chat_id"
"""The traces of Alibaba's Bailian have this field. They count seconds, as those of agents do."""
_REQUEST_IDS: Final = (
    *("request_id", "req_id", "x_request_id", "response_id", "completion_id", "message_id"),
)
_MODELS: Final = (
    *("model", "model_name", "served_model_name", "request_model", "provided_model_name"),
    *("response_model", "model_id", "model_permaslug", "model_slug"),
)
_CACHED_TOKENS: Final = ("cache_read_input_tokens", "cache_creation_input_tokens")
"""Anthropic's API does not count these in ``input_tokens``."""
_OF_LANGFUSE: Final = ("input_cached_tokens", "input_cache_read", "input_cache_creation")
"""Langfuse counts neither those nor these in ``input``."""
_HIT_TOKENS: Final = (
    *("cached_tokens", "cached_input_tokens", "input_cached_tokens", "num_cached_tokens"),
    *("cache_read_input_tokens", "cache_read_tokens", "prompt_cache_hit_tokens", "tokens_cached"),
)
_ANSWER: Final = re.compile("output|response|choices", re.IGNORECASE)
_SUM: Final = re.compile(r"(total|cumul)\w{0,20}usage\.", re.IGNORECASE)
"""Codex has the sums of a whole session in ``total_token_usage``."""
_OF_LITELLM: Final = ("startTime", "call_type", "cache_key", "spend", "litellm_call_id")
"""Beside these, ``cache_hit`` means that no engine has seen the request."""
_MAY_BE_CACHED: Final = re.compile(
    r"(?=.*(cache|prefix|reuse|history))(?=.*(tok|len|read|writ|creat|cached?$|prefix$))"
    r"(?!.*(total|cumul|max|limit|capacity|miss|uncached|ephemeral|cost|usd|byte|time|ms$|id$))",
    re.IGNORECASE,
)
"""Names that sound like a part of the prompt. Such a field only causes a warning."""
_LIKELY: Final = {
    "time": "time|start|date|creat",
    "input": "(input|prompt|context|cache|prefix).*(tok|len)|isl|usage",
    "output": "(output|completion|answer|generat).*(tok|len)|osl|usage",
    "session": "session|conv|chat|thread|user|correlation|trace|hash",
    "hashes": "hash|block",
    "messages": "message|input|prompt|request",
}
"""If a message has no room for all names, those that sound like the missing field come first."""
_LISTED_CHARS: Final = 300
_STATUS: Final = ("status", "status_code", "http_status")
_COUNT: Final = re.compile(r"[1-9]\d{1,7}")


class Fields:
    """Matches the names in a log with umbp's fields. ``chosen`` has names that the user gave."""

    def __init__(self, chosen: Mapping[str, str], notes: Notes) -> None:
        if unknown := chosen.keys() - {*NAMES, *_LISTS}:
            known = ", ".join([*NAMES, *_LISTS])
            raise UsageError(f"there is no field {min(unknown)!r}, only {known}")
        self.chosen = {field: name for field, name in chosen.items() if field in NAMES}
        self._cached, self.replicas = (
            list(filter(None, map(str.strip, chosen.get(field, "").split(",")))) for field in _LISTS
        )
        self.unseen_cached, self.unseen_replicas = set(self._cached), set(self.replicas)
        self.seen: set[str] = set()
        """The fields that any record has."""
        self.may_time_be_duration = False
        self._time_units: set[str] = set()
        self._counts: set[str] = set()
        self._notes = notes
        self.columns = functools.lru_cache(1024)(self._columns)
        self._positions = functools.lru_cache(4096)(self._find)

    @property
    def time_unit(self) -> str:
        """The unit that the names or the format of all records give their times, or nothing."""
        return min(self._time_units) if len(self._time_units) == 1 else ""

    def has(self, field: str, names: tuple[str, ...]) -> bool:
        return bool(self._positions(field, names))

    def chosen_session(self, record: Mapping[str, Any]) -> str | None:
        """Returns the value of the field that the user has named for sessions."""
        found = self._positions("session", tuple(record)) if "session" in self.chosen else ()
        return session_id(list(record.values())[found[0]]) if found else None

    def is_header(self, names: Sequence[str], least: int = 2) -> bool:
        """Returns whether these cells name at least ``least`` fields, with the prompt's length."""
        if not self._find("input", names):
            return False
        return least <= 2 <= len(names) or least <= sum(
            bool(self._find(field, names)) for field in NAMES
        )

    def note_counts(self, fields: Iterable[tuple[str, Any]]) -> None:
        """Remembers the fields that hold a whole number, because a length is among them."""
        self._counts.update(
            name for name, one in fields if type(one) in (int, str) and _COUNT.fullmatch(str(one))
        )

    def missing(self, field: str, names: Sequence[str]) -> str:
        """Says that no record has a field, and which names there are."""
        known = listed(names, field, self._counts if field in ("input", "output") else ())
        if field in self.chosen:
            return f"has no field {self.chosen[field]!r} for --{field}-field; {known}"
        fix = f"{file}; in any other log, name it" if (file := other_file(names)) else "name it"
        return (
            f"has no field with the {field}'s length in tokens, such as {NAMES[field][0]}; {fix} "
            f"with --{field}-field; {known}"
        )

    def _columns(
        self, own: tuple[str, ...], texts: tuple[str, ...] = (), outer: tuple[str, ...] = ()
    ) -> Columns | None:
        """Returns where records with these names have each field. None: they are no requests.

        What a record lacks may be in the JSON of its ``texts``. The time and the session may also
        be in the ``outer`` objects that list the record.
        """
        names = own + texts + outer
        # A text that holds JSON is a value itself only if nothing else is.
        opened = {name for name in own if any(one.startswith(f"{name}.") for one in texts)}
        own = tuple("" if name in opened else name for name in own)
        inner = own + texts
        positions = {
            field: self._positions(field, own)
            or self._positions(field, inner + outer if field in ("time", "session") else inner)
            or self._positions(field, names[: len(own)])
            for field in NAMES
        }
        if not positions["input"]:
            return None
        # Of several fields for messages, a gateway may fill only one.
        positions["messages"] = self._positions("messages", names[: len(inner)])
        for field, found in positions.items():
            if found and field not in self.seen and (field != "messages" or field in self.chosen):
                self.seen.add(field)
                name, usual = names[found[0]], NAMES[field][0]
                if field == "time" and field not in self.chosen:
                    self.may_time_be_duration = _plain(name.rpartition(".")[2]) == "time"
                if field not in self.chosen and _plain(name) != _plain(usual):
                    self._notes.warn(f"read the field {name!r} as {usual}")
        input_name = names[positions["input"][0]]
        prefix, is_split = re.subn("input(_tokens)?$", "", input_name)
        apart = _CACHED_TOKENS + _OF_LANGFUSE * input_name.endswith(".input")
        cached = [prefix + name for name in apart if is_split and prefix + name in inner]
        left_out = []
        if not self._cached:
            left_out, cached = [[names.index(name)] for name in cached], []
            if gen_ai.positions("input", [input_name]):
                left_out = [gen_ai.positions(one, inner) for one in ("cache_read", "cache_write")]
        sums = [at for at, name in enumerate(inner) if _SUM.search(name)]
        if _SUM.search(input_name):
            self._notes.warn_of_misreading(
                f"{input_name!r} seems to sum up several requests; name the length of one prompt "
                "with --input-field"
            )
        single = ["" if at in sums else name for at, name in enumerate(inner)]
        added = set(map(names.index, cached))
        for name in self._cached:
            if found := _named(inner, name):
                self.unseen_cached.discard(name)
                added.add(found[0])
        taken = added.union(*positions.values(), *left_out)
        generator = generator_of(names)
        self._time_units.update(self._unit_of(names[at], names) for at in positions["time"])
        # The workers of a load generator are no replicas.
        servers = () if generator and not self.replicas else names
        return Columns(
            names=names,
            positions=positions,
            date=_matches(names, ["date"]),
            cached=sorted(added.difference(positions["input"])),
            may_be_cached=[
                at for at, name in enumerate(inner) if at not in taken and _may_be_cached(name)
            ],
            delay=next((at for at, name in enumerate(own) if name.lower() == "delay"), None),
            status=_matches(own if self.has("input", own) else inner, _STATUS),
            request_ids=[at for at in _request_ids(inner) if at not in positions["session"]],
            models=_models(own) or _models(names),
            replicas=self._replicas(["" if at in taken else one for at, one in enumerate(servers)]),
            script=next(iter(_exactly(names, [generator.script] if generator else [])), None),
            script_chars=generator.script_chars if generator else 0,
            maybe_left_out=left_out,
            is_like_anthropic=bool(left_out)
            and not gen_ai.positions("input", [input_name])
            and not _matches(inner, ["total_tokens"]),
            hits=_matches(single, _HIT_TOKENS) or gen_ai.positions("cache_read", inner),
            sums=sums,
            gateway_hits=_exactly(own, ["cache_hit"]) if _exactly(own, _OF_LITELLM) else (),
            operations=gen_ai.positions("operation", inner),
        )

    def _unit_of(self, time_name: str, names: Sequence[str]) -> str:
        if (unit := unit_in_name(time_name)) or "time" in self.chosen:
            return unit
        if generator := generator_of(names):
            return generator.time_unit
        is_of_agents = set(_SHORT_NAMES.values()) <= set(names)
        return "s" if is_of_agents or _BAILIAN_MARKER in names else ""

    def _replicas(self, names: Sequence[str]) -> list[tuple[str, int]]:
        if not self.replicas:
            return _usual_replicas(names)
        found: list[tuple[str, int]] = []
        for name in self.replicas:
            for at in _named(names, name)[:1]:
                self.unseen_replicas.discard(name)
                usual = _usual_replicas([names[at]])
                # Two fields may end alike, and each needs a name of its own.
                found.append(
                    (usual[0][0] if usual and usual[0][0] not in dict(found) else name, at)
                )
        return found

    def _find(self, field: str, names: Sequence[str]) -> list[int]:
        if chosen := self.chosen.get(field):
            return _named(names, chosen)
        if field == "messages":
            return [] if self.chosen.keys() & {"session", "hashes"} else _messages(names)
        generator = generator_of(names)
        if generator and (found := _exactly(names, generator.fields.get(field, ()))):
            return found[:1]
        if field in _SHORT_NAMES and set(_SHORT_NAMES.values()) <= set(names):
            return [names.index(_SHORT_NAMES[field])]
        if field == "time":
            # A request has several times, and any of them will do.
            times = (_matches(names, [name]) for name in (_ARRIVAL_OF_DYNAMO, *NAMES[field]))
            return next(filter(None, times), [])[:1]
        names = ["" if gen_ai.is_partial_count(name) else name for name in names]
        usual = _matches(names, NAMES[field][:1]) or _matches(names, NAMES[field])
        usual = [at for at in usual if not _SUM.search(names[at])] or usual
        return usual or gen_ai.positions(field, names)


def listed(names: Sequence[str], field: str = "", first: Container[str] = ()) -> str:
    printable = [name for name in names if name and name.isprintable()]
    if field and len(", ".join(printable)) > _LISTED_CHARS:
        likely = re.compile(_LIKELY[field], re.IGNORECASE)
        printable.sort(
            key=lambda name: (name not in first, not likely.search(name[-200:]), len(name))
        )
    return "its fields are " + textwrap.shorten(", ".join(printable), _LISTED_CHARS)


def _exactly(names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    return [names.index(name) for name in wanted if name in names]


def _messages(names: Sequence[str]) -> list[int]:
    return [
        at
        for at, name in enumerate(names)
        if _plain(name.rpartition(".")[2]) in ("messages", "inputmessages", "genaiinputmessages")
        and not _ANSWER.search(name)
    ]


def _request_ids(names: Sequence[str]) -> list[int]:
    """Returns where a request's id may be, the most certain field first."""
    found = [at for wanted in _REQUEST_IDS for at in _matches(names, [wanted])]
    # Not a nested id, which may be that of a user or a model.
    found += [at for at, name in enumerate(names) if _plain(name) == "id"]
    return found + gen_ai.positions("request_id", names)


def _models(names: Sequence[str]) -> list[int]:
    """Returns where the model's name is. A log's other fields may spell it in another way."""
    names = ["" if "device" in name.lower() else name for name in names]  # A client's phone.
    usual = next(filter(None, (_matches(names, [wanted]) for wanted in _MODELS)), [])
    return usual or gen_ai.positions("model", names)


def _usual_replicas(names: Sequence[str]) -> list[tuple[str, int]]:
    """Finds fields such as ``pod``, ``kubernetes.pod_name`` and ``meta.pod.name``."""
    usual, found = _plain_replica_names(), dict[str, int]()
    for depth in (0, 2, 1):
        for at, name in enumerate(names):
            end = _plain(".".join(name.split(".")[-depth:]))
            if end in usual and at not in found.values():
                found.setdefault(usual[end], at)
    return list(found.items())


@functools.cache
def _plain_replica_names() -> dict[str, str]:
    return {_plain(name): name for name in REPLICA_NAMES}


def _may_be_cached(name: str) -> bool:
    return _MAY_BE_CACHED.match(name[-200:]) is not None


def _named(names: Sequence[str], chosen: str) -> list[int]:
    exact = [at for at, name in enumerate(names) if name == chosen.removeprefix(".")]
    return exact or _matches(names, [chosen])


def _matches(names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    """Returns the positions of the wanted names. If there are none, looks into nested objects."""
    plain = set(map(_plain, wanted))
    return [at for at, name in enumerate(names) if _plain(name) in plain] or [
        at for at, name in enumerate(names) if _plain(name.rpartition(".")[2]) in plain
    ]


def _plain(name: str) -> str:
    """Makes "Input Length (tokens)", "inputLength" and "input_length" equal."""
    return re.sub(r"[(\[].*|_[mun]?s$|[\W_]", "", name[:200].lower())
