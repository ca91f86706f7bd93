# SPDX-License-Identifier: Apache-2.0
"""Sends the requests of a log to engines, as a router or a load balancer would."""

import itertools
import random
from collections import Counter
from collections.abc import Sequence
from typing import Final

import numpy as np

from umbp.sizing.curve import numbered_blocks
from umbp.sizing.log import Log, Progress, quiet, tracked

_FOLLOWERS_MAX: Final = 3
"""If more prompts branch off after one block, it ends a common prefix such as a system prompt."""


def conversations(log: Log, progress: Progress = quiet) -> list[int]:
    """Returns the conversation of each request, as the index of its first request.

    A session of several requests decides. Any other request joins the last with its longest prefix.
    """
    blocks, block_count = numbered_blocks(log)
    owners = np.full(block_count, -1, np.int32)
    followers: Counter[int] = Counter()
    turns = Counter(request.session for request in log.requests if request.session is not None)
    sessions: dict[int | str | None, int] = {}
    found: list[int] = []
    for at, request in enumerate(tracked(log.requests, "finding conversations", progress)):
        own, first = blocks[at], at
        if request.session is not None and turns[request.session] > 1:
            first = sessions.setdefault(request.session, at)
        elif known := np.count_nonzero(owners[own] >= 0):
            end = int(own[known - 1])
            followers[end] += 1
            first = int(owners[end]) if followers[end] <= _FOLLOWERS_MAX else at
        owners[own] = first
        found.append(first)
    return found


def sticky(talks: Sequence[int], engine_count: int) -> list[int]:
    """Keeps each conversation on one engine. The engines take new ones in turn."""
    engines = dict(zip(dict.fromkeys(talks), itertools.cycle(range(engine_count))))
    return [engines[first] for first in talks]


def spread(request_count: int, engine_count: int, seed: int) -> list[int]:
    """Draws an engine for each request. Taking turns could fall into step with a regular log."""
    return random.Random(seed).choices(range(engine_count), k=request_count)


def as_logged(
    talks: Sequence[int], ids: Sequence[int | None], server_count: int, server_engines: int
) -> list[int]:
    """Follows the log's ``ids`` of servers. Within a server, a conversation stays on one engine."""
    servers = {
        first: one for first, one in zip(talks[::-1], ids[::-1], strict=True) if one is not None
    }
    turns = itertools.cycle(range(server_count))
    taken: Counter[int] = Counter()
    engines: dict[tuple[int, int], int] = {}
    found = []
    for first, one in zip(talks, ids, strict=True):
        if one is not None or first not in servers:
            servers[first] = next(turns) if one is None else one
        server = servers[first]
        if (first, server) not in engines:
            engines[first, server] = server * server_engines + taken[server] % server_engines
            taken[server] += 1
        found.append(engines[first, server])
    return found


def moved_share(talks: Sequence[int], engines: Sequence[int], ends: Sequence[int] = ()) -> float:
    """Returns the share of later turns that go to another engine than the turn before.

    ``ends`` has the first request after each engine has stopped. No router can return to it then.
    """
    last: dict[int, int] = {}
    moves = 0
    for at, (first, engine) in enumerate(zip(talks, engines, strict=True)):
        before = last.get(first, engine)
        moves += before != engine and (not ends or at < ends[before])
        last[first] = engine
    return moves / max(len(talks) - len(last), 1)
