# SPDX-License-Identifier: Apache-2.0
"""The queue of refreshes, and their limit under a read lease."""

import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from waiting import until

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.mori import refresh
from umbp.backends.mori.refresh import LeaseBudget, RefreshQueue, names_to_refresh
from umbp.errors import BackendUnavailable
from umbp.keys import KeySpace

PATIENCE_S = 60.0


def test_behind_a_call_that_hangs_the_oldest_refreshes_are_dropped(monkeypatch):
    monkeypatch.setattr(refresh, "QUEUE_KEYS", 1)
    is_running, may_end, seen = threading.Event(), threading.Event(), []

    def run(prefix):
        is_running.set()
        assert may_end.wait(PATIENCE_S)
        seen.extend(prefix.keys)
        return [True]

    refresher = RefreshQueue(run)
    first = refresher.submit(Prefix([b"a"]))
    assert is_running.wait(PATIENCE_S)
    futures = [refresher.submit(Prefix([key])) for key in (b"b", b"c", b"d")]
    assert [future.cancelled() for future in futures] == [True, False, False]
    first.cancel()
    may_end.set()
    assert futures[-1].result(PATIENCE_S) == [True]
    assert seen == [b"a", b"c", b"d"]
    until(lambda: not refresher._is_working)
    assert refresher.submit(Prefix([b"after a pause"])).result(PATIENCE_S) == [True]
    refresher.close(PATIENCE_S)
    assert refresher.submit(Prefix([b"e"])).cancelled()


def test_refreshes_that_fail_are_cancelled_and_logged_once(caplog):
    def run(prefix):
        if prefix.keys == [b"bad"]:
            raise BackendUnavailable("no server listens")
        return [False]

    refresher = RefreshQueue(run)
    *failed, last = [refresher.submit(Prefix([key])) for key in (b"bad", b"bad", b"good")]
    assert last.result(PATIENCE_S) == [False]
    assert all(future.cancelled() for future in failed)
    assert caplog.text.count("no server listens") == 1
    refresher.close(PATIENCE_S)


def test_a_quarter_of_the_pool_is_leased_at_a_time_and_renewals_are_free():
    columns = {0: SimpleNamespace(object_bytes=10), 1: SimpleNamespace(object_bytes=30)}
    hashes = [b"%d" % number for number in range(20)]
    small, large = (
        KeySpace(bytes(16)).keys(hashes, epoch=0, group_index=group, rank=0) for group in columns
    )
    now_s = 0.0
    budget = LeaseBudget(400, 1000, SimpleNamespace(rank_count=1, shards={}), lambda: now_s)
    assert budget.grant(small, columns) == 10
    now_s = 0.9
    assert budget.grant(small[:4] + large, columns) == 4
    now_s = 1.0
    assert budget.grant(large, columns) == 2


def test_a_block_counts_once_for_each_rank_unless_the_ranks_share_one_copy():
    columns = {0: SimpleNamespace(object_bytes=10)}
    hashes = [b"%d" % number for number in range(20)]
    for key_rank, shards, granted in ((3, {}, 2), (0, {0: (0,)}, 10), (2, {0: (0, 2)}, 5)):
        keys = KeySpace(bytes(16)).keys(hashes, epoch=0, group_index=0, rank=key_rank)
        budget = LeaseBudget(400, 1000, SimpleNamespace(rank_count=4, shards=shards))
        assert budget.grant(keys, columns) == granted


def test_a_waiting_request_has_no_limit_and_keeps_only_its_last_state():
    columns = dict.fromkeys((0, 1), SimpleNamespace(object_bytes=10))
    keys = [
        KeySpace(bytes(16)).keys([b"%d" % block], epoch=0, group_index=group, rank=0)[0]
        for block in range(3)
        for group in columns
    ]
    budget = LeaseBudget(80, 1000, SimpleNamespace(rank_count=1, shards={}))
    present = [True] * 5 + [False]
    for use, chosen in ((PrefixUse.RUNNING, "aA"), (PrefixUse.WAITING, "abBc")):
        prefix = Prefix(keys, use, tail_counts={1: 1})
        assert budget.choose(prefix, "aAbBcC", present, columns) == list(chosen)


def test_a_renewal_leaves_out_the_blocks_after_a_gap():
    for is_renewal, chosen in ((False, "abd"), (True, "ab")):
        prefix = Prefix((), PrefixUse.WAITING, is_renewal=is_renewal)
        assert names_to_refresh(prefix, "abcd", [True, True, False, True]) == list(chosen)


def test_a_store_waits_for_renewals_but_not_for_ever(monkeypatch):
    may_end = threading.Event()
    refresher = RefreshQueue(lambda _: [may_end.wait(PATIENCE_S)])
    renewal = refresher.submit(Prefix([b"a"], PrefixUse.WAITING, is_renewal=True))
    refresher.catch_up()
    assert not renewal.done()
    monkeypatch.setattr(refresh, "_CATCH_UP_S", PATIENCE_S)
    threading.Timer(0.05, may_end.set).start()
    refresher.catch_up()
    assert renewal.done()
    refresher.close(PATIENCE_S)


class Stepped:
    """A queue whose calls end when the test says so, on a clock that the test sets."""

    def __init__(self):
        self.now_s, self.begun, self._ends = 0.0, queue.Queue(), queue.Queue()
        self.refresher = RefreshQueue(self._run, lambda: self.now_s)

    def _run(self, prefix):
        self.begun.put(prefix.prefix_id)
        if error := self._ends.get(timeout=PATIENCE_S):
            raise error
        return [True] * len(prefix.keys)

    def submit(self, name, key_count=1):
        """A name in capitals is a renewal."""
        prefix = Prefix([b"k"] * key_count, PrefixUse.WAITING, name, is_renewal=name.isupper())
        return self.refresher.submit(prefix)

    def next(self):
        return self.begun.get(timeout=PATIENCE_S)

    def end(self, after_s=0.0, error=None):
        self.now_s += after_s
        self._ends.put(error)


@pytest.fixture
def stepped(monkeypatch):
    """Stores wait for up to 1,000 s, and the queue has seen a key take one second."""
    monkeypatch.setattr(refresh, "_CATCH_UP_S", 1000)
    made = Stepped()
    first = made.submit("first", 10)
    made.next()
    made.end(10)
    first.result(PATIENCE_S)
    yield made
    made.end()
    assert made.refresher.close(PATIENCE_S)


@pytest.fixture
def begin_store(stepped):
    with ThreadPoolExecutor(1) as thread:
        yield lambda: thread.submit(stepped.refresher.catch_up)
        stepped.now_s += 1e6  # After a failure, this ends the wait.
        stepped.submit("last")


def still_waits(store):
    until(lambda: store.running() or store.done())
    threading.Event().wait(0.05)
    return not store.done()


@pytest.mark.parametrize(
    ("submitted", "run"),
    [("aBCDE", "aDE"), ("ABcdEf", "cdf"), ("abcDE", "abcE"), ("abcDe", "bce"), ("ABc", "cAB")],
)
def test_renewals_run_last_and_never_displace_another_refresh(stepped, monkeypatch, submitted, run):
    monkeypatch.setattr(refresh, "QUEUE_KEYS", 2)
    stepped.submit("hangs")
    stepped.next()
    futures = {name: stepped.submit(name) for name in submitted}
    assert {name for name, one in futures.items() if not one.cancelled()} == set(run)
    for name in run:
        stepped.end()
        assert stepped.next() == name


@pytest.mark.parametrize(
    ("running", "waiting", "run_s", "waits"),
    [
        (400, 500, 0, True),
        (400, 700, 0, False),
        (400, 700, 200, True),
        (2000, 0, 0, False),
        (1, 0, 5000, False),
    ],
)
def test_a_store_waits_only_for_a_round_that_ends_in_time(
    stepped, begin_store, running, waiting, run_s, waits
):
    stepped.submit("A", running)
    stepped.next()
    stepped.submit("B", waiting)
    stepped.now_s += run_s
    store = begin_store()
    if waits:
        assert still_waits(store)
        stepped.end(running - run_s)
        stepped.next()
        assert still_waits(store)
        stepped.end(waiting)
    store.result(PATIENCE_S)


@pytest.mark.parametrize("what", ["grows", "fails"])
def test_a_store_stops_waiting_once_that_is_of_no_use(stepped, begin_store, what):
    stepped.submit("A", 100)
    stepped.next()
    store = begin_store()
    assert still_waits(store)
    if what == "grows":
        stepped.submit("B", 5000)
    else:
        stepped.end(error=BackendUnavailable("no server listens"))
    store.result(PATIENCE_S)
    stepped.end()


def test_one_pause_does_not_make_later_rounds_look_long(stepped, begin_store):
    stepped.submit("paused")
    stepped.next()
    stepped.submit("A", 100)
    stepped.end(5000)
    stepped.next()
    store = begin_store()
    assert still_waits(store)
    stepped.end(100)
    store.result(PATIENCE_S)
