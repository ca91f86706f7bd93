# SPDX-License-Identifier: Apache-2.0
"""Overloads a simulated engine that has four ranks, real pools and a disk, round after round.

    python3 tools/run.py -- python tests/faults/long_run.py --rounds 100 --seed 1

Each round has long prompts, long answers, aborts, a reset, and a while in which the disk fails. The
simulator checks every read of KV. The seed decides the traffic, but threads decide the timing.
"""

import argparse
import contextlib
import errno
import os
import random
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
sys.path.append(str(Path(__file__).resolve().parents[2]))

import containers
from sim_resets import checked_reset

from lab.releases import hybrid_may_run_ahead
from lab.sim import quiet
from lab.sim.engine import SimEngine
from lab.sim.memory import PAGE_BYTES
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.backends.cache.disk.tier import DiskTier
from umbp.fsm import Wait, limits

RANKS = 4
ROUNDS = 12
CLIENTS = 24
"""The GPU KV cache has room for about five of their requests."""
REQUESTS = 96
"""In each round."""
TOKENS_MAX = 200
PATIENCE_S = 60
ERRORS = (errno.EIO, errno.EMFILE, errno.ENOSPC, errno.ESTALE, errno.ENOMEM)


class OrderedEngine(SimEngine):
    """Checks that a request is overtaken only while it waits for KV, which has a deadline.

    A request with nothing to load may pass any other if the engine runs nothing during a load, and
    one that waits for a sequence slot if a load is slow.
    """

    def __init__(self, world):
        super().__init__(world)
        self.overtakers = Counter()
        self._queue = []
        self._idles = False
        self._parked_s = {}

    def add(self, prompt, max_tokens):
        self._queue.append(super().add(prompt, max_tokens))
        return self._queue[-1]

    def schedule(self):
        side = self.connector.scheduler_side
        began_s = side.core.now_s
        is_slow = any(began_s > one + limits.PATIENCE_S for one in self._parked_s.values())
        batch, started, loaded = super().schedule(), 0, 0
        loading = [load.request.source for load in side.core.loads.values() if load.request]
        for request in self._queue[::-1]:
            if request.source.status.name != "WAITING":
                may_pass = self._idles and request.source not in loading
                started += not (request.aborted or may_pass)
                loaded += request.source in loading and not request.aborted
                self._queue.remove(request)
            elif started:
                self.overtakers[request] += started
                context = side.core.requests[request.request_id]
                wait = context.wait
                if wait is Wait.TURN and context in side.delayed and context.answered_s >= began_s:
                    wait = Wait.LOOKUP  # Its answer came later in the same step.
                allowed = {Wait.LOOKUP, Wait.SHARED_LOAD, Wait.GPU_HIT, Wait.LOST_PREFIX}
                allowed |= {Wait.PLACE} if is_slow and not loaded else set()
                assert wait in allowed, f"overtaken in {wait}"
        self._parked_s = {one: self._parked_s.get(one, began_s) for one in side.core.parked_loads}
        self._idles = bool(side.core.parked_loads) and not self.scheduler.running
        return batch


def open_engine(kind, folder):
    """Host memory holds less than a round's KV, and the disk that of about three rounds."""
    from vllm.model_executor.layers.attention import Attention

    blocks = 128 if kind is ModelKind.WINDOW else 64
    objects = blocks * (1 if kind is ModelKind.LATENT else RANKS)
    pool = {
        "total_capacity_bytes": 4 * objects * PAGE_BYTES,
        "disk_path": f"{folder}/disk",
        "disk_capacity_bytes": 24 * objects * PAGE_BYTES,
        # On a busy machine, `auto` rightly computes a prompt that the checks must find on disk.
        "disk_restore": "always",
        "socket_dir": str(folder),
        "dedup_tp_replicated_kv": True,
    }
    options = EngineOptions(
        kind=kind,
        ranks=RANKS,
        num_blocks=blocks,
        max_tokens=TOKENS_MAX,
        step_tokens=64,
        async_scheduling=kind is not ModelKind.HYBRID or hybrid_may_run_ahead(),
        save_decode_cache=True,
        load_overlap=True,
        serialize=True,
        lookup_timeout_ms=10_000,
        timeout_ms=1000 * PATIENCE_S,
        real_pool=tuple(pool.items()),
    )
    model = sim_model(options)
    with contextlib.ExitStack() as patches:
        # Loads overlap only if a worker has a model, and that has a layer of a known class.
        worker = mock.Mock(get_model=lambda: mock.Mock(modules=list))
        patches.enter_context(
            mock.patch("umbp.connector.overlap.engine.calling_worker", return_value=worker)
        )
        layers = {f"layer{len(model.groups) - 1}": object.__new__(Attention)}
        for config in model.rank_configs:
            known = config.compilation_config.static_forward_context
            patches.enter_context(mock.patch.dict(known, layers))
        return OrderedEngine(SimWorld(model))


@contextlib.contextmanager
def failing_disk(folder, number, counted):
    """Makes calls for files in a folder fail with an ``errno``."""

    def failing(call):
        def fail(file, *args, **kwargs):
            path = os.readlink(f"/proc/self/fd/{file}") if isinstance(file, int) else str(file)
            if path.startswith(folder):
                counted["disk errors"] += 1
                raise OSError(number, os.strerror(number))
            return call(file, *args, **kwargs)

        return fail

    writes = ("pwritev", "pwrite")
    only = {errno.EMFILE: ("open",), errno.ENOSPC: writes}
    names = only.get(number, (*writes, "open", "preadv", "stat", "truncate"))
    with mock.patch.multiple(os, **{name: failing(getattr(os, name)) for name in names}):
        yield


def wait_until(is_done, what, meanwhile=lambda: time.sleep(0.01)):
    give_up_s = time.monotonic() + PATIENCE_S
    while not is_done():
        assert time.monotonic() < give_up_s, f"waited {PATIENCE_S} s in vain until {what}"
        meanwhile()


class LongRun:
    """One engine and its clients. A failed check raises ``AssertionError``."""

    def __init__(self, kind, folder, seed):
        self.engine = open_engine(kind, folder)
        self.counted = Counter()
        self._disk = f"{folder}/disk"
        self._source = random.Random(seed)
        self._connectors = [self.engine.connector, *self.engine.workers.connectors]
        self._tiers = [
            one for _, one in containers.walk(self._connectors) if isinstance(one, DiskTier)
        ]
        self._chats = deque(maxlen=REQUESTS // 2)

    def round(self, *, resets_pool):
        """Returns the sizes of all containers afterwards."""
        prompt, keys = self._store_on_disk()
        self._overload(REQUESTS // 3)
        with failing_disk(self._disk, self._source.choice(ERRORS), self.counted):
            self._overload(REQUESTS // 3)
        checked_reset(self.engine, running=self._source.random() < 0.7, connector=resets_pool)
        self._overload(REQUESTS // 3)
        self._rest()
        if not resets_pool:
            wait_until(lambda: self._are_on_disk(keys), "the disk has its earlier objects again")
            before = Counter(self.engine.counters())
            assert self._restored(prompt) == len(prompt) - 1, (
                f"a prompt on disk does not restore: {Counter(self.engine.counters()) - before}"
            )
            self._restore_chats()
        for connector in self._connectors:
            connector.get_kv_connector_stats()  # As vLLM does.
        process = {"threads": threading.active_count(), "files": len(os.listdir("/proc/self/fd"))}
        return containers.sizes(self._connectors) + Counter(process)

    # ------------------------------------------------------------ traffic

    def _text(self, count):
        return self._source.choices(range(500), k=count)

    def _overload(self, count):
        engine, source = self.engine, self._source
        for _ in range(count):
            wait_until(lambda: len(engine.live()) < CLIENTS, "a request ends", self._step)
            begins = source.choice([*self._chats, *[[], list(range(16))] * 12])
            question, answer = source.choices([(12, 4), (150, 2), (4, 100)], (30, 1, 1))[0]
            prompt = begins[: TOKENS_MAX // 4 - 4] + self._text(question)
            request = engine.add(prompt, answer)
            self._chats.append([request.text.token(at) for at in range(len(prompt) + answer - 1)])
            if (chance := source.random()) < 0.1:
                live = engine.live()
                engine.abort(live[int(10 * chance * len(live))].request_id)

    def _step(self):
        self.engine.turn()
        assert not self.engine.stopped, "the engine has stopped"

    def _rest(self):
        wait_until(lambda: not self.engine.has_work(), "all work has ended", self._step)
        self.engine.drain()

    # ------------------------------------------------------------ what is stored

    def _restored(self, prompt):
        self.engine.forget()
        before = self.engine.counters()["tokens_restored"]
        self.engine.add(prompt, 1)
        self._rest()
        return self.engine.counters()["tokens_restored"] - before

    def _store_on_disk(self):
        """Returns a new prompt, and the keys of its last block in the tier of each pool."""
        engine, prompt = self.engine, self._text(33)
        request = engine.add(prompt, 1)
        self._rest()
        keyspace = engine.site.greetings[0].identity.keyspace
        hashes = request.source.block_hashes[: 32 // engine.world.model.hash_tokens]
        keys = [
            key
            for group in range(len(engine.world.model.groups))
            for rank in engine.world.topology.shards_of(group)
            for key in keyspace.keys(hashes[-1:], epoch=engine.epoch, group_index=group, rank=rank)
        ]
        wait_until(lambda: self._are_on_disk(keys), "an idle engine has written a prompt to disk")
        return prompt, keys

    def _are_on_disk(self, keys):
        return all(map(any, zip(*(tier.contains(keys) for tier in self._tiers), strict=True)))

    def _restore_chats(self):
        failed = self.engine.counters()["loads_failed"]
        for chat in self._source.sample(self._chats, 8):
            self._restored(chat)
        assert self.engine.counters()["loads_failed"] == failed, "a hit does not load"


# With its real limit, the history would look like a leak for a hundred rounds.
@mock.patch("umbp.retention.learning.model._HISTORY", 2 * REQUESTS)
# On a busy machine, overlap would pause nearly all the time.
@mock.patch("umbp.connector.scheduler.rates.PAUSE_S", 0.0)
def run(kind, *, rounds, seed, progress=lambda: None):
    """Returns umbp's counters and those of the run."""
    with tempfile.TemporaryDirectory(prefix="umbp-") as folder:
        one = LongRun(kind, folder, seed)

        def run_round(resets_pool):
            progress()
            return one.round(resets_pool=resets_pool)

        with contextlib.closing(one.engine):
            # A reset of the pool would hide a leak of what it clears, so these come last.
            growing = containers.growing(lambda: run_round(False), rounds)
            growing = growing or containers.growing(lambda: run_round(True), max(2, rounds // 4))
            assert not growing, f"containers grow from round to round: {growing}"
            for pool in one.engine.world.topology.pools:
                worker = one.engine.workers.connectors[pool.ranks[0]]
                one.counted.update(worker.worker_side.pool_stats().disk)
            one.counted["overtakers"] = max(one.engine.overtakers.values(), default=0)
            return one.counted + Counter(one.engine.counters(), requests=len(one.engine.requests))


def report(*, only="", rounds=ROUNDS, seed=0):
    """Prints a line for each kind of model, and returns for each whether its checks have held."""
    results = []
    for kind in ModelKind:
        if only not in (name := f"long run, {kind.value} model"):
            continue
        quiet()
        print(name, end=" ", flush=True)
        try:
            counted = run(
                kind, rounds=rounds, seed=seed, progress=lambda: print(end=".", flush=True)
            )
        except AssertionError as error:
            print(f"\nfaults: {name}: FAILED: {error}")
            results.append(False)
            continue
        print(
            f"\nfaults: {name}: {counted['requests']} requests, {counted['tokens_restored']} "
            f"tokens restored, {counted['disk errors']} disk errors, overtaken at most "
            f"{counted['overtakers']} times and only within the rules, no container grows"
        )
        results.append(True)
    return results


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", default="", metavar="TEXT", help="such as `hybrid`")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="for each kind of model")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error(f"--rounds is {options.rounds}; growth shows only with 2 or more")
    results = report(**vars(options))
    return 0 if results and all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
