# SPDX-License-Identifier: Apache-2.0
"""Runs a plan. Servers start side by side, but only one has requests at a time."""

import argparse
import asyncio
import gc
import json
import math
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp

from benchmarks.common.results import note
from benchmarks.serve import rounds, split, timeline
from benchmarks.serve.cases import GAPS, UNDER_LOAD, Case
from benchmarks.serve.client import Client, connected
from benchmarks.serve.engines import TRACED
from benchmarks.serve.figures import round_line
from benchmarks.serve.gpu import ask_gpu
from benchmarks.serve.plan import Start, batches
from benchmarks.serve.record import Record
from benchmarks.serve.servers import Server, end, launched
from umbp.errors import UmbpError
from umbp.machine.limits import memory_limits

_POLL_S: Final = 0.2

_Step = Callable[[Server, Client], Awaitable[None]]


def _free_bytes(arguments: argparse.Namespace) -> tuple[float, float]:
    """Returns the free memory of the GPUs and of the host. Only servers on a GPU are large."""
    gpu = ask_gpu("MemoryInfo") if arguments.device == "cuda" else None
    host = memory_limits()
    if gpu is None or host is None:
        return math.inf, math.inf
    return gpu.free * arguments.tensor_parallel, host.available_bytes


class Run:
    """Measures what a record still lacks. An engine that fails does not stop the others."""

    def __init__(self, arguments: argparse.Namespace, record: Record) -> None:
        self._arguments = arguments
        self._record = record
        self._logs: Path = arguments.logs or Path(tempfile.mkdtemp(prefix="umbp-benchmark-"))
        self._logs.mkdir(parents=True, exist_ok=True)
        self._begun_s = time.monotonic()
        self._warm_up_restored: dict[Server, int] = {}
        self._free_bytes = _free_bytes(arguments)
        self.failed: set[Server] = set()

    def measure(self, group: Sequence[Start]) -> None:
        """Runs the servers of one group."""
        starts = [start for start in map(self._record.rest_of, group) if start.cases]
        for batch in batches(starts, self._arguments.at_once, *self._free_bytes):
            names = ", ".join(start.engine.name for start in batch)
            self._progress(f"{batch[0].model.name}: starting {names}; logs are in {self._logs}")
            with launched(batch, self._arguments, self._logs) as servers:
                give_up_s = time.monotonic() + self._arguments.patience
                # Connectors may learn speeds from the warm-up, so it needs a quiet machine, too.
                for step in (partial(self._wait, give_up_s), self._warm_up):
                    for server in servers:
                        self._attempt(server, step)
                if not self._arguments.prepare:
                    self._take_turns(servers)

    def _take_turns(self, servers: Sequence[Server]) -> None:
        for case in dict.fromkeys(case for server in servers for case in server.start.cases):
            own = {one: mine for one in servers for mine in one.start.cases if mine == case}
            players = list(own)
            for index in range(max(one.start.rounds_of(own[one]) for one in own)):
                for server in players:
                    start, mine = server.start, own[server]
                    if self._record.rounds_done(start, mine) == index < start.rounds_of(mine):
                        play = self._round if index < mine.rounds else self._timeline
                        self._attempt(server, partial(play, mine, index))
                players.append(players.pop(0))

    def _attempt(self, server: Server, step: _Step) -> None:
        """Runs a step, unless the server has failed. Ends the server if the step fails."""
        if server in self.failed:
            return
        patience_s = self._arguments.patience

        async def run() -> None:
            async with connected(server.port, server.start.model.config["vocab_size"]) as client:
                await asyncio.wait_for(step(server, client), patience_s)

        gc.disable()  # A collection would delay all simulated users.
        try:
            asyncio.run(run())
        except (RuntimeError, UmbpError, aiohttp.ClientError, asyncio.TimeoutError) as error:
            reason = str(error) or f"it took more than {patience_s:g} s (--patience)"
            failure = f"{server.start.engine.name} failed: {reason}; see {server.log}"
            print(failure, *server.causes(), sep="\n  ", flush=True)
            self.failed.add(server)
            self._record.fail(server.start, reason)
            end([server])
        finally:
            gc.enable()

    async def _wait(self, give_up_s: float, server: Server, client: Client) -> None:
        while True:
            server.require_running()
            try:
                self._record.results["vllm"] = await client.version()
                break
            except aiohttp.ClientConnectionError:
                if time.monotonic() > give_up_s:
                    raise asyncio.TimeoutError from None
                await asyncio.sleep(_POLL_S)
        if has_compiled := server.has_compiled():
            self._record.note_compile(server.start)
        after = ", after compiling its model" if has_compiled else ""
        self._progress(f"{server.start.engine.name} has started{after}")

    async def _warm_up(self, server: Server, client: Client) -> None:
        start, engine = server.start, server.start.engine
        for module in engine.needed_modules(self._arguments.device):
            await client.workers("file_of", module)
        for file in await client.workers("file_of", "umbp"):
            if Path(file).parents[1] != engine.checkout:
                raise RuntimeError(f"it runs {file}, expected the umbp in {engine.checkout}")
        await client.workers("use_second_stream")
        restored = await rounds.warm_up(client, start.cases, start.max_tokens)
        self._warm_up_restored[server] = restored
        self._progress(f"{engine.name} has restored {restored} tokens in its warm-up")

    async def _round(self, case: Case, index: int, server: Server, client: Client) -> None:
        await client.workers("use_second_stream")
        seed = f"{case.kind} {index}"
        sample = await rounds.play(client, case, seed)
        server.require_running()
        sample["copy_bytes_per_s"] = sum(map(float, await client.workers("copy_rate")))
        if server.start.engine.kind == TRACED and case.kind not in (GAPS, *UNDER_LOAD):
            played = split.read(server.pool.reports)
            sample["splits"] = split.of_round(played, seed, sample, client.sent_s)
        sample["warm_up_restored"] = self._warm_up_restored[server]
        self._record.add(server.start, case, sample)
        name, line = server.start.engine.name, round_line(case.kind, sample)
        self._progress(f"{case.label} {index + 1}/{case.rounds}, {name}: {line}")

    async def _timeline(self, case: Case, index: int, server: Server, client: Client) -> None:
        seed = f"{case.kind} {index}"
        path = server.log.with_suffix(f".{case.kind}.timeline.json").resolve()
        await client.workers("use_second_stream")
        await client.workers("begin_timeline")
        sample = await rounds.play(client, case, seed)
        await client.workers("save_timeline", str(path))
        rows = json.loads(path.read_text(encoding="utf-8"))
        summary = timeline.summarize(rows, seed, sample, client.sent_s)
        self._record.add_timeline(server.start, case, summary)
        self._progress(f"{case.label}, {server.start.engine.name}: its timeline is in {path}")

    def _progress(self, text: str) -> None:
        note(f"[{time.monotonic() - self._begun_s:4.0f} s] {text}")
