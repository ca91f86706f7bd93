# SPDX-License-Identifier: Apache-2.0
"""Reads the time and the pod that loggers and collectors write in front of a line."""

import re
import sys
from typing import Final, NamedTuple

from umbp.sizing.lines import ContainerLine
from umbp.sizing.times import ZONE_HOURS

PREFIX_CHARS_MAX: Final = 2000

_COLOUR: Final = re.compile(r"(?:\x1b|\\u001b)\[[\d;]*m")
_POD: Final = re.compile(
    r"\[pod/([^/\s]+)/"  # kubectl logs --prefix
    r"|^(?![A-Z]+ |[\d.]+ )([\w.-]+) +\| "  # docker compose logs, but not a level or a time
    r'|\bpod(?:_name)?(?:=|": ?)"([^"]+)"'  # The labels of Loki and of other collectors.
)

_MONTH: Final = r"(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]{0,6}"
_CLOCK: Final = r"\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?(?: ?[AP]M\b)?"
_ZONE: Final = rf"(?:Z| ?[+-]\d\d:?\d\d\b|[+-]\d\d\b| (?:UTC|GMT|{'|'.join(ZONE_HOURS)})\b)?"
_DATES: Final = (
    r"\d{4}[-/.]\d\d[-/.]\d\d[T_ ]",
    r"\d\d?[-/.]\d\d?[-/.]\d{2,4},? ",
    rf"\d\d?[-/ ]{_MONTH}[-/ ]\d{{4}}[: ]",
    rf"{_MONTH} +\d\d?,? (?:\d{{4}},? )?",  # journalctl and syslog
    r"\d\d-\d\d ",  # vLLM
)
_DATED: Final = re.compile(
    rf"(?<![^\W_])(?:(?:{'|'.join(_DATES)}){_CLOCK}{_ZONE}"
    rf"|[IWEF](?P<month>\d\d)(?P<rest>\d\d {_CLOCK}))"  # klog and glog
    r'|(?:^\[?|[]|] |(?i:time|timestamp|ts|created)": ?"?)'
    r"(?P<unix>1\d{9}(?:\d{3}){0,3}(?:\.\d+)?|1\.\d+e\+09)\b"
)
_UNDATED: Final = re.compile(rf"(?<![\w:.])(?=\d\d?:\d\d(?::\d\d| ?[AP]M)){_CLOCK}(?![\w:])")


class LinePrefix(NamedTuple):
    """``times`` begins with that of the outermost collector, and ends with the program's own."""

    times: tuple[str, ...] = ()
    pod: str = ""


_NO_PREFIX: Final = LinePrefix()


def without_colours(text: str) -> str:
    return _COLOUR.sub("", text)


def prefix_of(line: str, text: str) -> LinePrefix:
    """``text`` is the part of the line that holds nothing of the request itself."""
    times = [line.time] if isinstance(line, ContainerLine) and line.time else []
    if not text:
        return LinePrefix(tuple(times)) if times else _NO_PREFIX
    text = without_colours(text[:PREFIX_CHARS_MAX])
    for found in _DATED.finditer(text):
        klog = found["month"] and f"{found['month']}-{found['rest']}"
        times.append(found["unix"] or klog or found[0])
    return LinePrefix(tuple(times or _UNDATED.findall(text)[:1]), pod_in(text))


def pod_in(text: str) -> str:
    found = _POD.search(without_colours(text))
    return sys.intern(found[found.lastindex or 0]) if found else ""
