# SPDX-License-Identifier: Apache-2.0
"""What an engine makes of its last hour: the verdict on its pool's size, faults, and the log."""

import logging
from collections import Counter

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from waiting import until

from umbp.connector.reporting.faults import LATELY_S, Fault
from umbp.connector.reporting.metric_table import MEASURED, prefilled, reported_as, returned
from umbp.connector.reporting.recent import RecentTraffic
from umbp.connector.reporting.size_verdict import (
    TOKEN_WEIGHT,
    Evidence,
    SizeVerdict,
    judge,
    verdict_of,
)
from umbp.connector.reporting.status_log import WARNS_AFTER, StatusLog, status_line

WALL_S = 1_800_000_000


class Engine:
    """Takes the rise of each counter, and the value of each gauge."""

    def __init__(self, **options):
        self.now_s, self.values = 0.0, Counter()
        self._recent = RecentTraffic(wall_clock=lambda: WALL_S + self.now_s, **options)

    def after(self, seconds, values=None):
        self.now_s += seconds
        for name, value in (values or {}).items():
            self.values[name] = value + self.values[name] * (name not in MEASURED)
        self.gauges = self._recent.update(self.values, self.now_s)
        assert self.gauges.keys() <= MEASURED
        return verdict_of(self.gauges)

    def faults(self):
        """Returns when each was last seen."""
        return {one: self.gauges[one.gauge] - WALL_S for one in Fault if self.gauges[one.gauge]}


def prefill(capacity, other, unknown=0):
    counts = {"capacity": capacity, "other": other, "unknown": unknown}
    return {prefilled(cause): count for cause, count in counts.items()}


SMALL, ENOUGH, UNKNOWN = SizeVerdict.TOO_SMALL, SizeVerdict.LARGE_ENOUGH, SizeVerdict.UNKNOWN
WRITES = SizeVerdict.DISK_FALLS_BEHIND
POOL = {"pool_capacity_bytes": 80, "pool_used_bytes": 20}
REUSE = {returned("found", "seconds"): 900}
FULL = POOL | REUSE | {"objects_evicted": 600}
FEW, MANY = prefill(4, 96), prefill(20, 80)
DISK = {"disk_capacity_bytes": 800, "disk_used_bytes": 400}
MISSES = FULL | DISK | MANY | {"tokens_restored": 20, "tokens_from_disk": 20}
UNREAD, UNWRITTEN, EVICTED = (
    "tokens_left_on_disk",
    "objects_not_written",
    "objects_evicted_from_disk",
)
SLOW, SPENT, BLIND = {"disk_is_slow": 1}, {"disk_is_budget_spent": 1}, {"disk_has_unseen_misses": 1}
MORI = REUSE | {"pool_capacity_bytes": 8000, "bytes_stored": 9999}

SIZES = {
    "few misses": (FULL | FEW, ENOUGH),
    "just few enough": (FULL | prefill(5, 95), ENOUGH),
    "just too many": (FULL | prefill(6, 94), SMALL),
    "slow reads": (MISSES | {UNREAD: 20, EVICTED: 9}, SizeVerdict.DISK_READS_SLOWLY),
    "a store that is too slow": (MISSES | {"disk_is_too_slow": 1}, SizeVerdict.DISK_READS_SLOWLY),
    "a few slow reads": (MISSES | {UNREAD: 2, EVICTED: 9}, SMALL),
    "skipped writes": (MISSES | {UNWRITTEN: 9}, WRITES),
    "a spent budget": (MISSES | SPENT | {UNWRITTEN: 9}, SizeVerdict.WRITE_BUDGET_SPENT),
    "a spent budget that costs little": (MISSES | SPENT | FEW, ENOUGH),
    "skipped writes that cost little": (MISSES | FEW | {UNWRITTEN: 9}, ENOUGH),
    "skipped writes of a full disk": (MISSES | SLOW | {UNWRITTEN: 40, EVICTED: 60}, WRITES),
    "too few skipped writes to explain it": (MISSES | SLOW | {UNWRITTEN: 10, EVICTED: 90}, SMALL),
    "a disk that evicts before host memory": (MISSES | {UNWRITTEN: 90, EVICTED: 90}, SMALL),
    "misses of a disk with room": (MISSES, UNKNOWN),
    "misses of a full disk": (MISSES | {"disk_used_bytes": 401}, SMALL),
    "a pool that is shorter than one prompt": (POOL | MANY | {"pool_used_bytes": 79}, SMALL),
    "misses of a pool with room": (POOL | REUSE | MANY, UNKNOWN),
    "failed lookups": (FULL | prefill(1, 79, 20), UNKNOWN),
    "failed lookups and misses": (FULL | prefill(20, 60, 20), SMALL),
    "a broken disk": (FULL | MANY | {"disk_is_failing": 1}, UNKNOWN),
    "a damaged disk": (FULL | MANY | {"objects_damaged": 1}, UNKNOWN),
    "a disk that another engine holds": (FULL | MANY | {"disk_is_held": 1}, UNKNOWN),
    "a restart": (FULL | prefill(0, 100) | BLIND, UNKNOWN),
    "misses after a restart": (FULL | MANY | BLIND, SMALL),
    "standalone": (MORI | prefill(0, 0, 100), UNKNOWN),
    "distributed, with some misses": (MORI | prefill(20, 0, 80), UNKNOWN),
    "no reuse": (
        POOL | prefill(0, 100) | {"lookups": 1, "tokens_stored": 96},
        SizeVerdict.NO_PREFIX_REUSE,
    ),
    "no stores": (POOL | prefill(0, 100) | {"lookups": 1}, SizeVerdict.UNKNOWN),
    "no lookups": (POOL | prefill(0, 100) | {"tokens_stored": 96}, SizeVerdict.UNKNOWN),
    "reuse of KV from before a restart": (POOL | prefill(0, 100) | {"tokens_restored": 9}, ENOUGH),
    "no requests": (POOL, None),
}


@pytest.mark.parametrize("case", SIZES)
def test_the_verdict_on_the_size_needs_evidence(case):
    values, verdict = SIZES[case]
    assert Engine().after(1, values) is verdict


@pytest.mark.parametrize(("stored", "verdict"), [(4001, SMALL), (4000, UNKNOWN)])
def test_a_pool_that_reports_no_evictions_is_full_when_it_has_stored_enough(stored, verdict):
    assert Engine(counts_stored=True).after(1, MORI | MANY | {"bytes_stored": stored}) is verdict


def test_idle_time_changes_no_verdict():
    engine = Engine()
    engine.after(1, MISSES | {UNWRITTEN: 9})
    assert {engine.after(61) for _ in range(500)} == {WRITES}
    assert engine.after(61, FEW) is WRITES


def test_an_hour_of_traffic_replaces_the_verdict():
    engine = Engine()
    engine.after(1, FULL | prefill(9000, 0))
    verdicts = [engine.after(30, FULL | FEW) for _ in range(130)]
    assert verdicts == [SMALL] * 119 + [ENOUGH] * 11
    assert 59 * 200 <= engine.gauges["recent_prefill"] <= 60 * 200


def test_a_short_blind_spot_leaves_only_its_own_tokens_unknown():
    engine = Engine()
    assert engine.after(1, POOL | prefill(0, 100) | BLIND) is UNKNOWN
    assert engine.after(1, REUSE | prefill(0, 2000) | dict.fromkeys(BLIND, 0)) is ENOUGH


def test_a_state_of_the_disk_counts_after_it_has_ended():
    engine = Engine()
    engine.after(1, SPENT)
    values = MISSES | {"disk_is_budget_spent": 0}
    assert engine.after(1, values) is SizeVerdict.WRITE_BUDGET_SPENT


@given(
    st.lists(
        st.tuples(st.just(0) | st.integers(0, 10**6), st.integers(1, 10**7), st.booleans()),
        min_size=1,
        max_size=8,
    )
)
@example([(0, 10**7, False), (0, 1, True)])  # One engine stores, and another restores.
@example([(0, 10**7, False), (9, 1, True)])
def test_several_engines_get_the_verdict_of_one_with_all_their_traffic(engines):
    def gauges(capacity, other, has_hits):
        has_reuse = bool(capacity or has_hits)
        seen = Evidence(
            capacity=capacity, other=other, unknown=0, has_reuse=has_reuse, has_filled=True
        )
        return Counter({verdict.gauge: weight for verdict, weight in judge(seen).items()})

    together = gauges(*map(sum, zip(*engines, strict=True)))
    if max(together.values()) > 3 * TOKEN_WEIGHT * len(engines):  # Each engine rounds its weight.
        assert verdict_of(sum((gauges(*x) for x in engines), Counter())) is verdict_of(together)


# ---------------------------------------------------------------- faults


@pytest.mark.parametrize("fault", Fault)
def test_each_series_of_a_fault_shows_it_and_no_other(fault):
    names = reported_as(fault.rule.series)
    assert names
    for name in names:
        engine = Engine()
        engine.after(1, {name: 1})
        engine.after(fault.rule.normal_s)
        assert engine.faults().keys() == {fault}


def test_a_counted_fault_keeps_its_time_and_a_state_ends():
    engine = Engine()
    engine.after(5, {"lookups_expired": 1, "disk_is_full": 1})
    engine.after(100)
    assert engine.faults() == {Fault.LOOKUPS_EXPIRE: 5, Fault.DISK_FAULT: 105}
    engine.after(1, {"disk_is_full": 0})
    assert engine.faults() == {Fault.LOOKUPS_EXPIRE: 5}


def test_earlier_loads_hide_no_failures_and_a_few_are_no_fault():
    engine = Engine()
    engine.after(1, FEW | {"loads_settled": 10_000})
    engine.after(61, FEW | {"loads_failed": 10})
    assert not engine.faults()
    engine.after(LATELY_S, FEW | {"loads_settled": 100, "loads_failed": 10})
    assert engine.faults().keys() == {Fault.LOADS_FAIL}


def test_short_waits_are_no_fault():
    engine = Engine()
    for count in [1, 1, 0] * 9:
        engine.after(4, {"queued store": count})
        assert not engine.faults()


# ---------------------------------------------------------------- the log

TRAFFIC = FULL | prefill(370, 630) | {"prefill_tokens_per_s": 100, "tokens_on_gpu": 1600}
TRAFFIC |= {"tokens_loaded": 1400, "tokens_restored": 1400}


def gauges_after(values):
    engine = Engine()
    engine.after(1, values)
    return engine.gauges | POOL


def test_the_line_has_the_shares_the_time_saved_the_verdict_and_present_faults():
    gauges = gauges_after(TRAFFIC | {"lookups_expired": 1})
    line = (
        "4,000 prompt tokens in the last hour of traffic: 40 % on the GPU, 35 % restored, 25 % "
        "prefilled; prefill saved: 14 s; pool: 25 % full; size: too small (37 % capacity misses)"
    )
    assert status_line(gauges, WALL_S + 2) == f"{line}; faults: UmbpLookupsExpire"
    assert status_line(gauges, WALL_S + 2 + LATELY_S) == line
    assert not status_line(gauges_after(POOL), WALL_S)


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"tokens_loaded": 2400}, "28 % restored, 20 % from other connectors, 20 % prefilled"),
        ({"tokens_restored": 9000}, "35 % restored, 25 % prefilled; prefill saved: 14 s"),
    ],
)
def test_only_what_umbp_has_loaded_for_a_prompt_counts_as_restored(more, said):
    assert said in status_line(gauges_after(TRAFFIC | more), WALL_S)


@pytest.mark.parametrize(("is_store", "name"), [(0, "disk"), (1, "store")])
def test_the_line_calls_a_store_by_its_name(is_store, name):
    gauges = gauges_after(TRAFFIC) | DISK | {"disk_is_store": is_store}
    assert f"; {name}: 50 % full" in status_line(gauges, WALL_S)


def test_a_pool_that_is_too_small_gets_one_warning_after_some_traffic(caplog):
    log, engine = StatusLog(), Engine()
    for values in [TRAFFIC] * (WARNS_AFTER - 1) + [{}] * 99:
        engine.after(1, values)
        log.note(engine.gauges)
    assert not caplog.records
    for _ in range(99):
        engine.after(1, TRAFFIC)
        log.note(engine.gauges)
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert "too small. A larger pool would have restored 37 % of" in record.getMessage()
    assert SMALL.next_step in record.getMessage()


def test_the_line_comes_without_a_step_and_is_not_repeated(caplog):
    caplog.set_level(logging.INFO, "umbp")
    log = StatusLog()
    log.start(0.001)
    try:
        for count in (1, 2):
            log.note(gauges_after(FULL | prefill(0, count)))
            until(lambda count=count: len(caplog.messages) >= count)
    finally:
        log.close()
    assert [line.split()[0] for line in caplog.messages] == ["1", "2"]
