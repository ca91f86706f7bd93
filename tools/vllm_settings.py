# SPDX-License-Identifier: Apache-2.0
"""Lists the settings of the installed vLLM. With --new, prints those that standard input lacks.

A new setting separates engines until ``umbp/connector/identity/harmless.py`` lists it.
"""

import dataclasses
import logging
import sys
import textwrap
import typing
from collections.abc import Collection, Iterator

from umbp.connector.identity.harmless import is_harmless_field, is_harmless_variable


def settings() -> dict[str, bool]:
    """Returns, for each field and environment variable, whether it counts as harmless."""
    from vllm.config import VllmConfig
    from vllm.envs import environment_variables

    found = {name: is_harmless_variable(name) for name in environment_variables}
    for name, is_harmless in _fields(VllmConfig, (), is_harmless=False):
        found[name] = found.get(name, True) and is_harmless
    return found


def _fields(
    kind: object, parents: tuple[type, ...], *, is_harmless: bool
) -> Iterator[tuple[str, bool]]:
    for argument in typing.get_args(kind):
        yield from _fields(argument, parents, is_harmless=is_harmless)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and kind not in parents:
        for field in dataclasses.fields(kind):
            is_listed = is_harmless or is_harmless_field(kind, field.name)
            yield f"{kind.__name__}.{field.name}", is_listed
            yield from _fields(field.type, (*parents, kind), is_harmless=is_listed)


def report(known: Collection[str]) -> str:
    new = {name: is_harmless for name, is_harmless in settings().items() if name not in known}
    lines = []
    for title, is_harmless in (("separate engines", False), ("count as harmless", True)):
        names = ", ".join(sorted(name for name in new if new[name] == is_harmless)) or "none"
        lines += textwrap.wrap(f"New settings that {title}: {names}", 100, subsequent_indent="    ")
    return "\n".join(lines)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    print(report(sys.stdin.read().split()) if "--new" in sys.argv else "\n".join(settings()))
