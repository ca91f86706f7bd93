# SPDX-License-Identifier: Apache-2.0
"""Measures the CPU time that the cache manager needs for long and short stores, and for loads.

    python -m benchmarks.cache.stores [--baseline CHECKOUT] [--rounds 30]

The pool has blocks of an 8B model, but no bytes move. It is empty, or full of long documents, or
old: conversations have replaced its content twice. All versions run in one process and take turns,
so noise slows them alike.
"""

import argparse
import contextlib
import gc
import importlib
import itertools
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Final

from benchmarks.common.measure import REPOSITORY

BLOCK_BYTES: Final = 2 << 20
PIECE_BYTES: Final = 16 << 30
"""As in umbp. It stands here, so that all checkouts get the same."""
POOL_BLOCKS: Final = 50_000
LONG_BLOCKS: Final = 1000
SHORT_BLOCKS: Final = 44
ANSWER_BLOCKS: Final = 16

MEMORY: Final = "memory"
SHARED: Final = "shared"
WITH_MESSAGES: Final = "shared, with messages"

_MODULES: Final = {
    "records": "umbp.backends.records",
    "lru": "umbp.backends.cache.policies.lru",
    "priority": "umbp.backends.cache.policies.priority",
    **{name: f"umbp.backends.cache.{name}" for name in ("base", "manager", "client", "server")},
}


def import_cache(checkout: Path) -> SimpleNamespace:
    """Imports the modules of one checkout, and leaves ``sys.modules`` as it was."""

    def take_modules() -> dict[str, object]:
        names = [name for name in sys.modules if name.partition(".")[0] == "umbp"]
        return {name: sys.modules.pop(name) for name in names}

    earlier = take_modules()
    sys.path.insert(0, str(checkout))
    try:
        return SimpleNamespace(**{as_: importlib.import_module(of) for as_, of in _MODULES.items()})
    finally:
        del sys.path[0]
        take_modules()
        sys.modules.update(earlier)  # type: ignore[arg-type]


class Pool:
    """Calls a manager with its backend's default policy. Each call returns its CPU time."""

    def __init__(self, code: SimpleNamespace, backend: str) -> None:
        self._code = code
        policy = code.priority.PriorityPolicy if backend == MEMORY else code.lru.LruPolicy
        self._manager = code.manager.LocalManager(
            POOL_BLOCKS * BLOCK_BYTES, policy, piece_bytes=PIECE_BYTES
        )
        self._manager.register([BLOCK_BYTES])
        self._clock = time.thread_time
        self._ends = itertools.count()

    @contextlib.contextmanager
    def served(self) -> Iterator[None]:
        """Sends all calls through a socket. Their time is then that of both ends."""
        with tempfile.TemporaryDirectory() as folder:
            server = self._code.server.CacheServer(path := Path(folder, "socket"), 0)
            server.serve(self._manager)
            self._manager, self._clock = self._code.client.CacheClient(path, 60), time.process_time
            try:
                yield
            finally:
                self._manager.close(0)
                server.close()

    def store(self, talk: int, first: int, end: int) -> float:
        parent = _keys(talk, first - 1, first)[0] if first else None
        chains = [self._code.base.Chain(_keys(talk, first, end), BLOCK_BYTES, parent)]
        begun_s = self._clock()
        self._manager.complete_store(self._manager.prepare_store(chains).ticket)
        return self._clock() - begun_s

    def load(self, talk: int, end: int) -> float:
        chains = [self._code.base.Chain(_keys(talk, 0, end), BLOCK_BYTES)]
        begun_s = self._clock()
        self._manager.complete_load(self._manager.prepare_load(chains).ticket)
        return self._clock() - begun_s

    def refresh(self, talk: int, end: int) -> float:
        records, now = self._code.records, next(self._ends)
        prefix = records.Prefix(_keys(talk, 0, end), records.PrefixUse.IDLE, str(now), now)
        begun_s = self._clock()
        self._manager.refresh(prefix)
        return self._clock() - begun_s


def _keys(talk: int, first: int, end: int) -> list[bytes]:
    """Makes new objects, as a worker does, so that none has its hash yet."""
    form = b"%048d%%012d" % talk
    return [form % number for number in range(first, end)]


def fill(pool: Pool) -> None:
    for document in range(2 * POOL_BLOCKS // LONG_BLOCKS):
        pool.store(document, 0, LONG_BLOCKS)
        pool.refresh(document, LONG_BLOCKS)


def age(pool: Pool) -> None:
    """Runs conversations. Four at a time store their answers in turns, which mixes their slots."""
    chance, lengths, stored = random.Random(1), [0] * 200, 0
    talks = list(range(len(lengths)))
    while stored < 3 * POOL_BLOCKS:
        running = chance.sample(talks[-200:], 4)
        for is_prompt, talk in itertools.product((True, False, False), running):
            count = chance.randint(1, 2 * SHORT_BLOCKS if is_prompt else ANSWER_BLOCKS)
            pool.store(talk, lengths[talk], lengths[talk] + count)
            lengths[talk] += count
            stored += count
        for talk in running:
            pool.refresh(talk, lengths[talk])
        talks.append(len(lengths))
        lengths.append(0)


HISTORIES: Final[dict[str, Callable[[Pool], None]]] = {
    "empty": lambda _: None,
    "full": fill,
    "old": age,
}


def one_round(pool: Pool, number: int) -> dict[str, float]:
    document, chat = -2 * number - 1, -2 * number - 2
    seconds = {
        "long store": pool.store(document, 0, LONG_BLOCKS),
        "short store": pool.store(chat, 0, SHORT_BLOCKS),
        "long refresh": pool.refresh(document, LONG_BLOCKS),
        "long load": pool.load(document, LONG_BLOCKS),
    }
    pool.refresh(chat, SHORT_BLOCKS)
    return seconds


def measure(
    versions: Sequence[SimpleNamespace], backend: str, history: str, rounds: int
) -> dict[str, list[float]]:
    """Returns the median milliseconds of each operation, for each version."""
    pools = [Pool(code, backend) for code in versions]
    samples: dict[str, list[list[float]]] = defaultdict(lambda: [[] for _ in pools])
    with contextlib.ExitStack() as stack:
        for pool in pools:
            HISTORIES[history](pool)
            if backend == WITH_MESSAGES:
                stack.enter_context(pool.served())
        gc.collect()
        gc.freeze()  # As vLLM does after its start.
        for number, (at, pool) in itertools.product(range(rounds), enumerate(pools)):
            for name, seconds in one_round(pool, number).items():
                samples[name][at].append(1e3 * seconds)
    return {name: list(map(statistics.median, columns)) for name, columns in samples.items()}


def main(arguments: Sequence[str]) -> None:
    """Prints a table in milliseconds. With a baseline, a cell also has its time, and the ratio."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--baseline", type=Path, help="a checkout of another version of umbp")
    parser.add_argument("--rounds", type=int, default=30)
    given = parser.parse_args(arguments)
    if not 1 <= given.rounds <= (most := POOL_BLOCKS // (LONG_BLOCKS + SHORT_BLOCKS)):
        parser.error(f"--rounds is {given.rounds}; give 1 to {most}, which an empty pool can hold")
    if given.baseline and not (given.baseline / "umbp/backends/cache").is_dir():
        parser.error(f"--baseline {given.baseline} has no umbp/backends/cache; name a checkout")
    versions = [import_cache(one) for one in (REPOSITORY, given.baseline) if one]
    cases = itertools.product((MEMORY, SHARED, WITH_MESSAGES), HISTORIES)
    for row, (backend, history) in enumerate(cases):
        medians = measure(versions, backend, history, given.rounds)
        if not row:
            print(f"| backend | pool | {' | '.join(medians)} |\n{'| --- ' * (2 + len(medians))}|")
        cells = [
            f"{ours:.3f}" + "".join(f" / {other:.3f} = {ours / other:.2f}" for other in others)
            for ours, *others in medians.values()
        ]
        print(f"| {backend} | {history} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
