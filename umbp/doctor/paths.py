# SPDX-License-Identifier: Apache-2.0
"""Finds a shell's variables in the options that are paths. The engine takes them as they are."""

import re
from collections.abc import Iterator
from typing import Final

import attrs

from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.machine.finding import Finding, Level, skip, warn

_PATH_OPTION: Final = re.compile(r"\w+_(path|dir)|address")
_VARIABLE: Final = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([^}]+)\}|\(([^)]+)\))")


def paths(host: Host, plan: EnginePlan) -> Finding:
    """Only warns, because a folder may really have such a name."""
    found = list(_variables(host, plan))
    if not found:
        return skip("no path has a variable")
    return warn("; ".join(one.what for _, one in found), "; ".join(one.advice for _, one in found))


def with_cause(finding: Finding, host: Host, plan: EnginePlan) -> Finding:
    """Replaces the advice of a check that has failed on such a path: it would be to create it."""
    if finding.level is Level.FAIL:
        for variable, cause in _variables(host, plan):
            if variable in finding.what:
                what = finding.what.partition("; ")[0]
                return attrs.evolve(finding, what=what, advice=cause.advice)
    return finding


def _variables(host: Host, plan: EnginePlan) -> Iterator[tuple[str, Finding]]:
    def value_of(match: re.Match[str]) -> str:
        return host.environment.get(match[1] or match[2] or match[3]) or match[0]

    for name, path in plan.raw.items():
        is_path = isinstance(path, str) and _PATH_OPTION.fullmatch(str(name))
        # A URL that is not valid may have a password.
        is_folder = name == "store_url" and str(path).startswith(("/", "file:///"))
        if (is_path or is_folder) and (variable := _VARIABLE.search(path)):
            whole = _VARIABLE.sub(value_of, path)
            fix = "without a variable" if _VARIABLE.search(whole) else f"as {whole!r}"
            what = f"option {name} is {path!r}, and umbp does not expand {variable[0]}"
            yield variable[0], warn(what, f"write option {name} {fix}")
