# SPDX-License-Identifier: Apache-2.0
"""Reads the headers of traces that earlier releases wrote."""

from collections.abc import Mapping
from typing import Any, Final

_RENAMED: Final = {"unit_tokens": "hash_tokens"}


def current_limits(limits: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the limits in a trace's header, under the names that ``CoreLimits`` has today."""
    return {_RENAMED.get(name, name): limits[name] for name in limits}
