# SPDX-License-Identifier: Apache-2.0
"""Finds every container that umbp's objects refer to, and tells which of them keep growing."""

import array
import functools
import gc
import queue
import sys
import types
from collections import Counter, deque

import numpy as np

from umbp.backends.cache.recent import Recent

EXTRA_ROUNDS = 40
"""How much longer a container may take to reach its limit."""

_COLLECTIONS = (dict, list, set, frozenset, tuple, deque)
_FLAT = (bytearray, array.array)
_PLAIN = frozenset({bytes, int, float, str, bool, type(None)})


def _is_ours(module):
    return module.startswith("umbp.")


def _fields(one):
    kinds = type(one).__mro__
    slots = [name for kind in kinds for name in vars(kind).get("__slots__", ())]
    return {name: getattr(one, name, None) for name in slots} | getattr(one, "__dict__", {})


def _children(name, one):
    """Returns what an object refers to. Each read is one call, so other threads may go on."""
    if isinstance(one, types.FunctionType):
        return [(name, cell) for cell in one.__closure__ or ()]
    if isinstance(one, (*_COLLECTIONS, types.MethodType, types.CellType, functools.partial)):
        return [(name, item) for item in gc.get_referents(one) if type(item) not in _PLAIN]
    kinds = type(one).__mro__
    if any(_is_ours(kind.__module__) or kind.__module__ == "queue" for kind in kinds):
        return [(f"{kinds[0].__name__}.{field}", item) for field, item in _fields(one).items()]
    return []


def walk(roots):
    """Yields what the roots and umbp's modules refer to, under names such as ``Core.leases``."""
    pending = [
        (f"{module}.{name}", value)
        for module in filter(_is_ours, list(sys.modules))
        for name, value in vars(sys.modules[module]).items()
        if not name.startswith("__")
    ] + [("root", root) for root in roots]
    seen = {}
    while pending:
        name, one = pending.pop()
        is_bounded = isinstance(one, Recent) or (isinstance(one, deque) and one.maxlen)
        if not is_bounded and id(one) not in seen:
            seen[id(one)] = one
            yield name, one
            pending += _children(name, one)


def sizes(roots):
    """Counts the items of all containers. Nested containers count for the outermost one."""
    counted = Counter()
    for name, one in walk(roots):
        if isinstance(one, np.ndarray):
            counted[name] += one.size
        elif isinstance(one, queue.SimpleQueue):
            counted[name] += one.qsize()
        elif isinstance(one, _COLLECTIONS + _FLAT):
            counted[name] += len(one)
    return counted


def growing(run_round, rounds):
    """Runs rounds, each of which returns ``sizes``. Returns those of the containers that leak.

    A container is a suspect if it has gained an item for each round in the second half. Further
    rounds then clear a cache that was still filling, or a size that was high by chance.
    """
    samples, span = [run_round() for _ in range(rounds)], rounds // 2
    suspects = list(samples[-1])
    for _ in range(EXTRA_ROUNDS):
        gained = samples[-1] - samples[-1 - span]
        if not (suspects := [name for name in suspects if gained[name] >= span]):
            break
        samples.append(run_round())
    return {name: [sample[name] for sample in samples] for name in suspects}
