# SPDX-License-Identifier: Apache-2.0
"""Times a lookup in an engine of 16 ranks, from the question to the last answer.

Each rank is a process with the index of a ``memory`` pool, which holds the whole prompt. The ranks
of the second host answer at their encrypted ports, on this machine's loopback interface.
"""

import contextlib
import multiprocessing
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from benchmarks.control_plane.cases import Samples
from benchmarks.control_plane.engine import BLOCK_TOKENS
from umbp.backends.base import LookupPart, LookupQuestion
from umbp.backends.cache.base import Chain
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.policies.priority import PriorityPolicy
from umbp.backends.lookup.client import SocketLookupClient
from umbp.backends.lookup.ports import KeyPair, RemoteSocket
from umbp.backends.lookup.server import LookupServer
from umbp.keys import NAMESPACE_BYTES, KeySpace
from umbp.machine.limits import PIECE_BYTES

RANKS: Final = 16
_LAYOUTS: Final = {
    "one host": (RANKS, range(RANKS)),
    "two hosts": (RANKS // 2, range(RANKS)),
    "two hosts, a pool each": (RANKS // 2, (0, RANKS // 2)),
}
"""How many ranks are on the scheduler's host, and which ranks have a pool."""
_KEYSPACE: Final = KeySpace(bytes(NAMESPACE_BYTES))
_OBJECT_BYTES: Final = 1 << 16
_PATIENCE_S: Final = 60


def _serve(rank: int, path: Path, hashes: list[bytes], key: bytes, parent: Connection) -> None:
    manager = LocalManager(1 << 30, PriorityPolicy, piece_bytes=PIECE_BYTES)
    manager.register([_OBJECT_BYTES])
    keys = _KEYSPACE.keys(hashes, epoch=0, group_index=0, rank=rank)
    manager.complete_store(manager.prepare_store([Chain(keys, _OBJECT_BYTES, None)]).ticket)
    server = LookupServer(manager.lookup, keyspace=_KEYSPACE, rank=rank, path=path)
    parent.send(server.open_port("127.0.0.1", key))
    benchmark = multiprocessing.parent_process()
    assert benchmark is not None
    benchmark.join()


@contextlib.contextmanager
def _rank(rank: int, path: Path, hashes: list[bytes]) -> Iterator[RemoteSocket]:
    context = multiprocessing.get_context("fork")  # A new interpreter would import vLLM again.
    (own, other), keys = context.Pipe(), KeyPair.new()
    process = context.Process(target=_serve, args=(rank, path, hashes, keys.public, other))
    process.start()
    other.close()
    try:
        yield RemoteSocket(own.recv(), keys)
    finally:
        process.kill()
        process.join()


def _lookup_us(client: SocketLookupClient, hashes: list[bytes]) -> float:
    begin_ns = time.perf_counter_ns()
    question = LookupQuestion(begin_ns, 0, (LookupPart(0, hashes),))
    answer = client.ask(question) or client.answers(_PATIENCE_S)[0]
    took_ns = time.perf_counter_ns() - begin_ns
    if answer.present is None or not answer.present[0].all():
        raise RuntimeError(f"a lookup has missed: {answer.reason}")
    return took_ns / 1000


def measure_lookups(lengths: Sequence[int], rounds: int) -> Samples:
    """Looks up prompts with so many tokens, in each layout in turn. Returns microseconds."""
    hashes = [os.urandom(32) for _ in range(max(lengths) // BLOCK_TOKENS)]
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        paths = [Path(folder, f"rank{rank}") for rank in range(RANKS)]
        ports = [stack.enter_context(_rank(rank, paths[rank], hashes)) for rank in range(RANKS)]
        clients = {}
        for name, (near, ranks) in _LAYOUTS.items():
            clients[name] = client = SocketLookupClient(
                [paths[rank] if rank < near else ports[rank] for rank in ranks],
                ranks=ranks,
                namespace=_KEYSPACE.namespace,
                lookup_timeout_ms=_PATIENCE_S * 1000,
            )
            stack.callback(client.close)
            _lookup_us(client, hashes)
        samples: Samples = {}
        for tokens in lengths:
            for name, client in [*clients.items()] * rounds:
                took_us = _lookup_us(client, hashes[: tokens // BLOCK_TOKENS])
                samples.setdefault(f"{tokens:,} tokens, {name}", []).append(took_us)
        return samples
