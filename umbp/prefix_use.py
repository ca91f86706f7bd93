# SPDX-License-Identifier: Apache-2.0
"""The words in which ``umbp.retention`` tells a pool what to keep."""

import enum


class PrefixUse(enum.Enum):
    """Why umbp refreshes a prefix, which tells the pool how soon to evict the prefix.

    A backend may treat all values alike.
    """

    WAITING = "waiting"
    """A request in vLLM's queue will load the prefix. This refresh is a *hold*: the pool should
    evict the prefix last, until the same ``prefix_id`` comes with another use. umbp repeats the
    refresh while the request waits."""
    RUNNING = "running"
    """A request uses the prefix, so the pool should treat it as just used. umbp sends this when a
    request starts with a hit in the GPU KV cache, and now and then while it runs. Without keys, it
    only ends the hold of ``prefix_id``."""
    IDLE = "idle"
    """The prefix's request and all its stores have ended. ``Prefix.priority`` ranks the prefix."""
    SPARE = "spare"
    """The pool should evict these objects first. They are decode KV that is unlikely to be reused,
    or the GPU KV cache has their blocks, and umbp will store those again before vLLM drops them.
    Only backends with ``Backend.exclusive_bytes`` get this value."""
