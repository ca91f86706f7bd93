# SPDX-License-Identifier: Apache-2.0
"""Options of earlier releases that have no effect any more."""

import functools
import logging
from collections.abc import Container, Mapping
from typing import Any, Final

logger = logging.getLogger(__name__)

RETIRED: Final = {
    "cache_remote_fetches": "MORI always keeps a copy of what it loads from another worker",
    "lookup_instance": "umbp itself tells the engines of a host apart",
    "use_shared_memory": "MORI always keeps the pool in private memory",
}


def drop_retired(raw: Mapping[str, Any], declared: Container[str]) -> dict[str, Any]:
    """Returns the options without the retired ones, and warns of each.

    A backend may have an option of its own with such a name. So ``declared`` names stay.
    """
    kept = dict(raw)
    for name in RETIRED:
        if name in kept and name not in declared:
            _warn(name, repr(kept.pop(name)))
    return kept


@functools.cache  # An engine reads its options several times.
def _warn(name: str, value: str) -> None:
    logger.warning("option %s is %s and has no effect: %s; delete it", name, value, RETIRED[name])
