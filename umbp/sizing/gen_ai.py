# SPDX-License-Identifier: Apache-2.0
"""Knows OpenTelemetry's attributes for generative AI, whose names begin with ``gen_ai``."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from umbp.sizing.log import LogEntry, Notes

_ATTRIBUTES: Final = {
    "input": ("usage.input_tokens", "usage.prompt_tokens"),
    "output": ("usage.output_tokens", "usage.completion_tokens"),
    "session": ("conversation.id",),
    "cache_read": ("usage.cache_read.input_tokens",),
    "cache_write": ("usage.cache_creation.input_tokens", "usage.cache_write.input_tokens"),
    "model": ("request.model", "response.model"),
    "request_id": ("response.id",),
    "operation": ("operation.name",),
}
"""The attributes that hold each field, in present and in earlier versions of the conventions."""
_PARTIAL_COUNT: Final = re.compile(r"usage.+(in|out)puttokens")

AGENT_OPERATIONS: Final = ("invoke_agent", "invoke_workflow")
"""The span of such an operation has the sums of the requests that it has sent."""


def positions(field: str, names: Sequence[str]) -> list[int]:
    """Returns the positions of the attributes that hold a field."""
    wanted = {_attribute(f"gen_ai.{name}") for name in _ATTRIBUTES.get(field, ())}
    return [at for at, name in enumerate(names) if _attribute(name) in wanted]


def is_partial_count(name: str) -> bool:
    """Returns whether a field counts only some tokens, such as cached ones or reasoning."""
    return _PARTIAL_COUNT.fullmatch(_attribute(name)) is not None


def _attribute(name: str) -> str:
    """Returns the letters after ``gen_ai``. Stores of logs add a prefix, or replace the dots."""
    _, found, rest = re.sub(r"[\W_]", "", name[-200:].lower()).rpartition("genai")
    return rest if found else ""


def without_agent_spans(entries: list[LogEntry], notes: Notes) -> list[LogEntry]:
    """Leaves out the spans of agents, if the log also has those of their requests."""
    requests = [entry for entry in entries if not entry.is_agent_span]
    if not requests:
        return entries
    for entry in entries:
        if entry.is_agent_span:
            notes.skip(entry.number, "the span of an agent only sums up its requests")
    return requests


def add_cached_tokens(entries: Sequence[LogEntry], notes: Notes) -> None:
    """Adds the cached tokens to the prompts of each model whose lengths leave them out.

    OpenTelemetry, Datadog and MLflow include them. Anthropic's API, with the same names, does not.
    A length cannot include them if they are more than it. The limit of 1 % allows for stray lines.
    If they come close to the lengths and never exceed them, that is no chance.
    """
    prompt_tokens, excess_tokens, anthropic_tokens = (Counter[str | None]() for _ in range(3))
    for entry in entries:
        prompt_tokens[entry.model] += entry.input_length
        excess_tokens[entry.model] += max(entry.cached_tokens - entry.input_length, 0)
        anthropic_tokens[entry.model] += entry.cached_tokens * entry.is_like_anthropic
    models = [
        model
        for model, tokens in prompt_tokens.items()
        if excess_tokens[model] * 100 > tokens or 0 < anthropic_tokens[model] * 2 < tokens
    ]
    for entry in entries:
        if entry.model in models or not entry.input_length:
            entry.input_length += entry.cached_tokens
    for model in models:
        prompts = f"each prompt for {model!r:.60}" if model else "each prompt"
        notes.warn(f"added the cached tokens to the length of {prompts}, which leaves them out")
