# SPDX-License-Identifier: Apache-2.0
"""Reads the doctor's findings."""

from typing import Any

from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan, read_plan
from umbp.doctor.table import CHECKS, examine
from umbp.machine.finding import Finding, Level


def look(subject: str, host: Host, plan: EnginePlan) -> Finding:
    """Makes one check."""
    (finding,) = examine(host, plan, [check for check in CHECKS if check.subject == subject])
    return finding


def found(
    subject: str, host: Host, config: dict[str, Any] | None = None, **how: Any
) -> tuple[str, str]:
    """Makes one check; returns its level, and all that it says."""
    result = look(subject, host, read_plan(config or {}, **how))
    assert "\n" not in result.what + result.advice
    if result.level is Level.WARN:
        assert result.advice
    return result.level.value, f"{result.what}; {result.advice}"


def assert_found(outcome: tuple[str, str], level: str, *words: str) -> None:
    assert outcome[0] == level, outcome
    for word in words:
        assert word in outcome[1]
