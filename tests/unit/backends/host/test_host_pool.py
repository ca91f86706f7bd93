# SPDX-License-Identifier: Apache-2.0
"""HostPool through the backend contract: full pools, resets, and a manager that is busy."""

import contextlib
import itertools
import random
import threading
import time
from types import SimpleNamespace

import attrs
import pytest
from disk_rig import BLOCK, content, prompt
from waiting import PATIENCE_S, until
from worker_sites import SITE

from umbp.backends.base import Prefix, TransferJob, TransferOutcome, TransferPart
from umbp.backends.cache import server
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory


class Rank:
    def __init__(self, options, site):
        self.pool = MemoryBackend.open_worker(options, site)
        self.kv = make_kv_memory(KVShape.LBH, [GroupShape(1, (BLOCK,))], block_count=32)
        self.pool.register(self.kv.memory)
        self.tier = getattr(self.pool._manager, "tier", None)
        self._job_ids = itertools.count()

    def start(self, kind, keys, fence=None):
        part = TransferPart(0, keys, range(len(keys)))
        job = TransferJob(next(self._job_ids), (part,), time.monotonic() + PATIENCE_S, fence)
        getattr(self.pool, kind)(job)

    def result(self):
        results = []
        until(lambda: results.extend(self.pool.poll()) or results)
        (result,) = results
        return result

    def store(self, keys):
        for block, key in enumerate(keys):
            self.kv.write(0, block, content(key, BLOCK))
        self.start("store", keys)
        assert self.result().outcome is TransferOutcome.DONE
        if self.tier:
            until(lambda: all(self.tier.contains(keys)))

    def require_loaded(self, keys):
        assert self.result().outcome is TransferOutcome.DONE
        assert all(self.kv.read(0, at) == content(key, BLOCK) for at, key in enumerate(keys))

    def has(self, keys):
        return all(self.pool.contains(keys))


@pytest.fixture
def open_rank(tmp_path):
    def open_one(host, disk=0, rank=None, **site):
        on_disk = {"disk_path": str(tmp_path / "disk"), "disk_capacity_bytes": disk * BLOCK}
        if rank is not None:
            site |= {"rank": rank, "rank_count": 2, "pool_socket": tmp_path / "s" / "pool"}
        options = MemoryOptions(total_capacity_bytes=host * BLOCK, **(on_disk if disk else {}))
        opened = Rank(options, attrs.evolve(SITE, **site))
        stack.callback(opened.pool.close, PATIENCE_S)
        return opened

    with contextlib.ExitStack() as stack:
        yield open_one


def test_a_paused_copy_takes_none_of_an_essential_loads_time_for_the_disk(open_rank, monkeypatch):
    rank, keys = open_rank(32, 256, stall_limit_ms=600_000), prompt(0, 16)
    for stored in (keys, prompt(1, 16), prompt(2, 16)):
        rank.store(stored)
    assert not any(rank.pool._manager.host.lookup(keys))
    paused_s, copy, promote, times_left = [0], rank.pool._copier.load, rank.tier.promote, []
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + sum(paused_s))
    monkeypatch.setattr("umbp.backends.host.pool.time", clock)
    rank.pool._copier.load = lambda *given: (paused_s.append(545), copy(*given))
    rank.tier.promote = lambda chain, end_s: (
        times_left.append(end_s - time.monotonic()),
        promote(chain, end_s),
    )
    part = TransferPart(0, keys, range(len(keys)))
    rank.pool.load(TransferJob(99, (part,), time.monotonic() + PATIENCE_S, is_essential=True))
    rank.require_loaded(keys)
    assert len(times_left) > 1
    assert min(times_left) > 0


@pytest.mark.parametrize(("host", "disk"), [(256, 0), (64, 256)])
def test_a_prompt_that_is_stored_again_outlives_older_prompts(open_rank, host, disk):
    rank, keys = open_rank(host, disk), prompt(0, 32)
    others = (prompt(number, 4) for number in itertools.count(1))
    for first in range(0, 32, 4):
        rank.store(keys[first : first + 4])
        rank.store(next(others))
    while rank.has(keys[:1]):
        rank.store(next(others))
    rank.store(keys)
    for other in itertools.islice(others, 16):
        rank.store(other)
    assert rank.has(keys)


def test_a_load_uses_the_disk_if_its_objects_leave_host_memory_while_it_waits(open_rank):
    rank, gate = open_rank(host=32, disk=256), threading.Event()
    rank.store(prompt(0))
    rank.store(prompt(1))
    rank.start("load", prompt(0), fence=gate.wait)
    rank.store(prompt(2, 3))
    gate.set()
    rank.require_loaded(prompt(0))
    counts = rank.pool.stats().disk
    assert (counts["objects_from_host"], counts["objects_from_disk"]) == (13, 3)


@pytest.mark.parametrize("is_told", [True, False])
def test_after_a_reset_new_prompts_get_the_whole_pool(open_rank, is_told):
    rank, chance = open_rank(host=40), random.Random(1)
    for number in range(200):
        keys = prompt(chance.randrange(10) if number % 2 else 100 + number, 4)
        if rank.has(keys):
            rank.start("load", keys)
            rank.require_loaded(keys)
        else:
            rank.store(keys)
    if is_told:
        rank.pool.drop_epoch(0)
        until(lambda: rank.pool.stats().used_bytes == 0)
    prompts = [prompt(number, 4, epoch=1) for number in range(10)]
    for keys in prompts:
        rank.store(keys)
    assert all(map(rank.has, prompts))


def test_refreshes_do_not_wait_for_a_busy_manager_and_keep_their_order(open_rank):
    rank, (a, b, c) = open_rank(host=3), prompt(0, 3)
    rank.store([a, b, c])
    with rank.pool._manager._lock:
        late = [rank.pool.refresh(Prefix([key, b"other"])) for key in (a, c)]
        assert not late[0].done()
    late.append(rank.pool.refresh(Prefix([b, b"other"])))
    assert [one.result(PATIENCE_S) for one in late] == [[True, False]] * 3
    rank.store(prompt(1, 3))
    assert rank.pool.take_evictions() == [a, c, b]


@contextlib.contextmanager
def paused_server():
    """Lets rank 0 answer no call."""
    goes_on, execute = threading.Event(), server._execute
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server, "_execute", lambda *call: goes_on.wait() and execute(*call))
        try:
            yield
        finally:
            goes_on.set()


def test_no_call_of_a_step_waits_for_rank_0(open_rank):
    _, other = (open_rank(host=64, disk=256, rank=rank) for rank in (0, 1))
    other.store(prompt(0))
    other.kv.wipe()
    with paused_server():
        other.start("load", prompt(0))
        refreshed = other.pool.refresh(Prefix(prompt(0)))
        other.pool.drop_epoch(5)
        assert (other.pool.poll(), other.pool.take_evictions()) == ([], [])
        assert other.pool.stats().capacity_bytes == 0
    other.require_loaded(prompt(0))
    assert all(refreshed.result(PATIENCE_S))


def test_if_rank_0_hangs_a_load_fails_before_it_would_stop_the_engine(open_rank):
    _, other = (open_rank(host=64, rank=rank, transfer_timeout_ms=2000) for rank in (0, 1))
    with paused_server():
        other.start("load", prompt(0))
        refreshed = other.pool.refresh(Prefix(prompt(0)))
        assert "rank 0 has not answered within 0.5 s" in other.result().reason
        until(refreshed.cancelled)
