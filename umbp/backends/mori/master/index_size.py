# SPDX-License-Identifier: Apache-2.0
"""Makes room and time for a node's index: the one message of MORI that grows with the pool.

A node sends the names of all its objects in one heartbeat, after the master has restarted or
forgotten it. If that heartbeat is too large or too slow, MORI 1.2.4 repeats it without end, and
reports no new object either. Its limits are 64 MiB and 3 s.
"""

import logging
import os
from collections.abc import Sequence
from typing import Final

from umbp.backends.mori.library import MESSAGE_BYTES, MESSAGE_BYTES_VARIABLE
from umbp.backends.mori.pages import pages_of
from umbp.options import format_size

logger = logging.getLogger(__name__)

OBJECTS_MAX: Final = 4_000_000
"""A node sends no heartbeat while it builds its index, and the master drops it after 30 s."""

_ENTRY_BYTES: Final = 136
"""A key with a SHA-256 hash in hexadecimal, and the other fields of an object."""

_TIMEOUT_VARIABLE: Final = "UMBP_HEARTBEAT_RPC_TIMEOUT_MS"
_TIMEOUT_MS_MIN: Final = 3000
_PAGES_PER_MS: Final = 20
"""A tenth of a master's speed, because all nodes send their index at once to a new master."""


def allow_for_index(
    page_count: int, page_bytes: int, object_sizes: Sequence[int], owner: str
) -> None:
    """Gives heartbeats time for a full pool's index, and warns if it may be too large.

    Call it before the node joins. ``owner`` is the prefix of its objects' names.
    """
    # Not more than the pool needs, because closing a client waits for a running heartbeat.
    timeout_ms = _TIMEOUT_MS_MIN + min(page_count, OBJECTS_MAX) // _PAGES_PER_MS
    os.environ.setdefault(_TIMEOUT_VARIABLE, str(timeout_ms))

    object_count = page_count // pages_of(min(object_sizes), page_bytes)
    text = os.environ.get(MESSAGE_BYTES_VARIABLE, "")
    message_bytes = int(text) if text.isdecimal() else MESSAGE_BYTES
    fitting = min(OBJECTS_MAX, message_bytes // (_ENTRY_BYTES + len(owner)))
    if object_count <= fitting:
        return
    cure = f"lower its capacity to {format_size(page_count * fitting // object_count * page_bytes)}"
    if fitting < OBJECTS_MAX:
        cure = f"unset {MESSAGE_BYTES_VARIABLE}, which is {text}"
    logger.warning(
        "this worker's pool has room for %d objects, but with more than %d, it may never be listed "
        "again after a fault of the master; raise --block-size, or %s",
        object_count,
        fitting,
        cure,
    )
