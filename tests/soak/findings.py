# SPDX-License-Identifier: Apache-2.0
"""Failures of scenarios: their kinds, a time limit, and the test that repeats one."""

import contextlib
import re
import signal
import textwrap
import traceback
from collections.abc import Callable, Iterator
from typing import Final

import attrs

from soak.scenario import Scenario, changed_fields, source_of

_WIDTH: Final = 100
_FRAMES: Final = 6


class TimeLimit(BaseException):
    """A scenario has run for too long. No ``except Exception`` of umbp or vLLM may catch this."""


@attrs.frozen
class Finding:
    """A scenario that fails.

    Attributes:
        kind: Equal for failures that probably have one cause.
        error: The end of the traceback.
    """

    kind: str
    scenario: Scenario
    error: str

    @property
    def is_timeout(self) -> bool:
        return self.kind == TimeLimit.__name__

    def as_test(self) -> str:
        """Returns a test for ``tests/property/test_soak_findings.py``."""
        lines = []
        for name, value in changed_fields(self.scenario).items():
            lines += _field_lines(name, value, " " * 8)
        return "\n".join(
            [
                f"def test_seed_{self.scenario.seed}():",
                "    scenario = Scenario(",
                *lines,
                "    )",
                "    check(scenario)",
            ]
        )


def attempt(
    check: Callable[[Scenario], object], scenario: Scenario, limit_s: float
) -> Finding | None:
    """Returns how a scenario fails, or None if it holds."""
    try:
        with _time_limit(limit_s):
            check(scenario)
    except (Exception, TimeLimit) as error:
        return Finding(kind_of(error), scenario, describe(error))
    return None


def kind_of(error: BaseException) -> str:
    """Names an error and its function, without the numbers and lists that differ between runs."""
    if isinstance(error, TimeLimit):
        return TimeLimit.__name__
    function = traceback.extract_tb(error.__traceback__)[-1].name
    text = re.split(r"[\n{\[]", str(error))[0].rstrip(": ")
    text = re.sub(r"\b[0-9a-f]{8,}\b|\d+(\.\d+)?", "N", text)
    return f"{type(error).__name__} in {function}: {text}"[:160].rstrip(": ")


def describe(error: BaseException) -> str:
    lines = traceback.format_exception(type(error), error, error.__traceback__, limit=-_FRAMES)
    return "".join(line[:2000] for line in lines).rstrip()


@contextlib.contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    def expire(*_: object) -> None:
        raise TimeLimit(f"the scenario has run for {seconds:g} s")

    handler = signal.signal(signal.SIGALRM, expire)
    outer = signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, *outer)
        signal.signal(signal.SIGALRM, handler)


def _field_lines(name: str, value: object, indent: str) -> list[str]:
    text, inner = source_of(value), indent + " " * 4
    if len(line := f"{indent}{name}={text},") <= _WIDTH:
        return [line]
    if attrs.has(type(value)):
        fields = changed_fields(value).items()
        lines = [line for field in fields for line in _field_lines(*field, inner)]
        return [f"{indent}{name}={type(value).__name__}(", *lines, f"{indent}),"]
    if not text.startswith('"'):
        return [f"{indent}{name}=(", *(f"{inner}{source_of(one)}," for one in value), f"{indent}),"]
    parts = textwrap.wrap(text.strip('"'), _WIDTH - len(inner) - 3)
    lines = [*(f'{inner}"{part} "' for part in parts[:-1]), f'{inner}"{parts[-1]}"']
    return [f"{indent}{name}=(", *lines, f"{indent}),"]
