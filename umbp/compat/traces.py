# SPDX-License-Identifier: Apache-2.0
"""Reads the traces that earlier releases wrote."""

from collections.abc import Mapping
from typing import Any, Final

_RENAMED: Final = {"unit_tokens": "hash_tokens"}
_HEAD_START: Final = "head_start"
_TURN: Final = "turn"


def current_limits(limits: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the limits in a trace's header, under the names that ``CoreLimits`` has today."""
    return {_RENAMED.get(name, name): limits[name] for name in limits}


class ShortHeadStarts:
    """Translates one trace of 0.12, which gave short loads a head start, too.

    To the core, such a load is a long one, and a request behind it waits for its turn.
    """

    def __init__(self) -> None:
        self._behind: set[str] = set()

    def current_line(self, line: Mapping[str, Any]) -> Mapping[str, Any]:
        """Returns the next line of the trace as it would be written today."""
        if line["event"] != "AdmissionAsked":
            return line
        self._behind.discard(line["request_id"])
        match line.get("commands"):
            case [{"wait": wait} as delay] if wait == _HEAD_START:
                self._behind.add(line["request_id"])
                return {**line, "is_behind": True, "commands": [{**delay, "wait": _TURN}]}
        if line.get("runs_requests") and not line.get("has_backlog"):
            return {**line, "hides_in_step": False}
        return line

    def recorded_wait(self, request_id: str, wait: str) -> str:
        """Returns the name that a request's present wait has in the trace."""
        return _HEAD_START if wait == _TURN and request_id in self._behind else wait
