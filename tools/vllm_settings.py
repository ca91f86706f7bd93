# SPDX-License-Identifier: Apache-2.0
"""Lists the settings of the installed vLLM.

A new setting separates engines until ``umbp/connector/identity/harmless.py`` lists it.
"""

import dataclasses
import typing
from collections.abc import Iterator

from umbp.connector.identity.harmless import (
    is_frontend_variable,
    is_harmless_field,
    is_harmless_variable,
)


def settings() -> dict[str, bool]:
    """Returns, for each field and environment variable, whether it counts as harmless."""
    from vllm.config import VllmConfig
    from vllm.envs import environment_variables

    found = {
        name: is_harmless_variable(name) or is_frontend_variable(name, has_media=True)
        for name in environment_variables
    }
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


def facts() -> dict[str, dict[str, str]]:
    found = sorted(settings().items())
    titles = {
        False: "New settings that separate engines; list harmless ones, and all credentials",
        True: "New settings that count as harmless; can one change KV?",
    }
    return {
        title: {name: name for name, is_harmless in found if is_harmless == kind}
        for kind, title in titles.items()
    }
