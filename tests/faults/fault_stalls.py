# SPDX-License-Identifier: Apache-2.0
"""Transfers that stall until MORI has given their pages to other objects.

MORI first asks a peer for an object's pages, and then reads or writes them. Only time protects the
pages in between. A fault at a random moment almost never begins in that gap. So these faults drop
only the peer's answers: the question arrives, and the transfer waits in the gap.
"""

import contextlib
import os
import signal
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from cluster import Cluster
from engine import BLOCK_TOKENS, EngineSettings, full_blocks, prompt
from engine_process import EngineProcess
from engine_worker import worker_pool
from fault_hosts import QUARANTINE_MS
from fault_load import BLOCK_BYTES, LoadReport, Served, answer_each
from fault_servers import LOOKUP_TIMEOUT_MS, TIMEOUT_MS

from umbp.backends.mori.master.node import READ_LEASE_MS

_SMALL_BLOCKS: Final = 11
_LARGE_BLOCKS: Final = 48
"""The master evicts from 90 %. Below that, these pools have room for two and for five blocks."""

_PATIENCE_S: Final = 90.0


class FullPools:
    """Two hosts, whose engines have a small and a larger pool.

    Attributes:
        prompts: All prompts so far.
        reports: The answers to them.
    """

    mode = "full pools"

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.prompts: list[list[int]] = []
        self.reports: list[LoadReport] = []

    def start(self) -> None:
        """Creates the hosts and starts the master."""
        self._folder.mkdir()
        self.cluster = Cluster(self._folder, 2)

    def start_engines(self) -> list[EngineProcess]:
        """Starts both engines."""
        sizes = _SMALL_BLOCKS, _LARGE_BLOCKS
        self.small, self.large = (
            self.cluster.start(
                host,
                total_capacity_bytes=block_count * BLOCK_BYTES,
                lookup_timeout_ms=LOOKUP_TIMEOUT_MS,
                timeout_ms=TIMEOUT_MS,
                load_failure_quarantine_ms=QUARANTINE_MS,
            )
            for host, block_count in zip(self.cluster.hosts, sizes, strict=True)
        )
        return [self.small, self.large]

    def end(self) -> None:
        """Stops the engines and the master, and removes the hosts."""
        self.cluster.close()

    def expected(self) -> list[tuple[int, ...]]:
        """Returns the answers of an engine without umbp."""
        with contextlib.closing(self.cluster.engines.start(EngineSettings(backend=None))) as engine:
            return [engine.answer(tokens).tokens for tokens in self.prompts]

    def new_prompt(self, block_count: int, after: int | None = None) -> int:
        """Returns the index of a prompt with new blocks, which may follow another prompt's."""
        old = [] if after is None else self.prompts[after][:-5]
        self.prompts.append(old + prompt(block_count * BLOCK_TOKENS + 5, 2000 + len(self.prompts)))
        return len(self.prompts) - 1

    def ask(self, engine: EngineProcess, indices: Sequence[int]) -> Sequence[Served]:
        """Has an engine answer prompts, and does not wait for its stores."""
        report: LoadReport = engine.run(answer_each, self.prompts, indices)
        self.reports.append(report)
        return report.served

    def store(self, engine: EngineProcess, block_count: int, after: int | None = None) -> int:
        """Stores a new prompt when the engine's own pool has room for it. Returns its index."""
        for _ in _patiently("the master makes no room in a pool"):
            # The master may not have heard of the last single block yet.
            if self.cluster.free_bytes(engine) >= max(2, block_count) * BLOCK_BYTES:
                break
        index = self.new_prompt(block_count, after)
        engine.answer(self.prompts[index], max_tokens=1)
        time.sleep(0.05)  # For the heartbeat that reports it.
        return index

    def passes_kv(self, giver: EngineProcess, taker: EngineProcess, until_s: float) -> bool:
        """Tries until ``until_s`` to make one engine restore what the other has just stored."""
        while time.time() < until_s:
            index = self.store(giver, 2)
            (served,) = self.ask(taker, [index])
            taker.settle()
            if served.restored_tokens == full_blocks(len(self.prompts[index])):
                return True
        return False

    def connect(self, giver: EngineProcess, taker: EngineProcess) -> None:
        """Makes the taker's connections to the giver, so that no transfer stalls on that."""
        assert self.passes_kv(giver, taker, time.time() + _PATIENCE_S), "no KV crosses the hosts"

    def checksum_failures(self) -> int:
        """Returns how many objects MORI has returned with wrong bytes, as far as umbp has seen."""
        return sum(sum(one.workers(_checksum_failures)) for one in (self.small, self.large))

    def answers_lost(
        self, asked: EngineProcess, asking: EngineProcess
    ) -> contextlib.AbstractContextManager[None]:
        """Drops all packets from one engine to the other."""
        hosts = dict(zip((self.small, self.large), self.cluster.hosts, strict=True))
        return self.cluster.network.unheard(hosts[asked], hosts[asking])


def outage_outlasts_lease(pools: FullPools) -> None:
    """Stalls a load until its holder has evicted the objects, and stored others in their pages."""
    holder, reader = pools.small, pools.large
    pools.connect(holder, reader)
    # The outage must end within 12 s, or TCP does not repeat the answer before gRPC gives up. So
    # this prompt takes half of the pool, and is among the first that the holder evicts.
    wanted = pools.store(holder, 2, pools.store(holder, 2, pools.store(holder, 2)))
    with ThreadPoolExecutor(1) as threads:
        with pools.answers_lost(holder, reader):
            loading = threads.submit(pools.ask, reader, [wanted])
            lease_over_s = time.monotonic() + READ_LEASE_MS / 1000 + 0.5
            stored = late = 0
            while stored < _SMALL_BLOCKS - 4 or late < 3:
                pools.store(holder, 1)
                stored, late = stored + 1, late + (time.monotonic() > lease_over_s)
        loading.result()
    reader.settle()
    # MORI keeps what has arrived as a copy. The reader asks for it after its quarantine.
    pools.ask(holder, [wanted])
    time.sleep(QUARANTINE_MS / 1000)
    pools.ask(reader, [wanted])


def paused_inside_store(pools: FullPools) -> None:
    """Pauses a worker that stores on a peer, until the peer has filled those pages by itself."""
    writer, keeper = pools.small, pools.large
    cluster = pools.cluster
    pools.connect(keeper, writer)
    with contextlib.ExitStack() as pause:
        with pools.answers_lost(keeper, writer):
            free_bytes = cluster.free_bytes(keeper)
            for _ in _patiently("a full pool does not store on its peer"):
                pools.ask(writer, [pools.new_prompt(_SMALL_BLOCKS)])
                if cluster.free_bytes(keeper) < free_bytes:
                    break
            os.kill(writer.process_id, signal.SIGSTOP)
            pause.callback(os.kill, writer.process_id, signal.SIGCONT)
        for _ in _patiently("the peer does not take its pages back"):
            if cluster.free_bytes(keeper) >= free_bytes:
                break
        # MORI hands out pages in a circle, so the newest objects get those of the writer.
        victims = [pools.store(keeper, 4) for _ in range(_LARGE_BLOCKS // 4 + 1)]
    writer.settle()
    pools.ask(keeper, victims[::-1])


def _checksum_failures(_: object) -> int:
    return worker_pool().stats().checksum_failures or 0


def _patiently(problem: str) -> Iterator[None]:
    """Goes round a loop, and raises if that takes too long."""
    give_up_s = time.monotonic() + _PATIENCE_S
    while time.monotonic() < give_up_s:
        yield
        time.sleep(0.05)
    raise TimeoutError(problem)
