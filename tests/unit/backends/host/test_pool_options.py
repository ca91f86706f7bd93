# SPDX-License-Identifier: Apache-2.0
"""PoolOptions: how much a rank gets, and what is refused."""

from unittest import mock

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from worker_sites import SITE

from umbp.backends.base import HostSite
from umbp.backends.host.options import DEFAULT_TOTAL_CAPACITY_BYTES, PoolOptions
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector.start.config import check_backend
from umbp.errors import ConfigError
from umbp.machine import checks
from umbp.machine.limits import MemoryLimits
from umbp.machine.machine import Machine
from umbp.options import parse_options

PLENTY = MemoryLimits(total_bytes=1 << 50, available_bytes=1 << 50)


def parse(**raw):
    (options,) = parse_options(raw, PoolOptions)
    return options


def capacity_of(options, rank_count, limits):
    """Returns what the first rank's worker gets on a machine with these limits."""
    with mock.patch("umbp.backends.host.options.memory_limits", return_value=limits):
        return options.capacity_at(attrs.evolve(SITE, rank_count=rank_count))


@settings(deadline=None)
@given(st.integers(1 << 20, 1 << 45), st.integers(1, 1024))
def test_the_sum_over_ranks_never_exceeds_the_total(total, ranks):
    capacity = capacity_of(PoolOptions(total_capacity_bytes=total), ranks, PLENTY)
    assert total - ranks < capacity * ranks <= total


def test_capacity_per_rank_is_taken_as_it_is():
    assert capacity_of(PoolOptions(capacity_bytes=1000), 8, PLENTY) == 1000


def test_the_default_is_shared_by_the_ranks():
    assert capacity_of(parse(), 4, PLENTY) == DEFAULT_TOTAL_CAPACITY_BYTES // 4


def test_both_capacities_are_refused():
    with pytest.raises(ConfigError) as caught:
        parse(capacity_bytes=1, total_capacity_bytes=2 << 30)
    assert str(caught.value) == (
        "option capacity_bytes is 1 bytes and option total_capacity_bytes is 2 GiB; remove one of "
        "them"
    )


@pytest.mark.parametrize(
    ("given_options", "message"),
    [
        (
            {"total_capacity_bytes": 3 << 30},
            "option total_capacity_bytes is 3 GiB, but this machine has 1.9 GiB in all; set it to "
            "at most 384 MiB",
        ),
        (
            {"capacity_bytes": 800 << 20},
            "option capacity_bytes is 800 MiB, which makes 1.5 GiB on this host (2 ranks with 800 "
            "MiB each), but 512 MiB are available; set it to at most 192 MiB",
        ),
        (
            {"capacity_bytes": 1 << 30},
            "option capacity_bytes is 1 GiB, which makes 2 GiB on this host (2 ranks with 1 GiB "
            "each), but this machine has 1.9 GiB in all; set it to at most 192 MiB",
        ),
    ],
)
def test_more_than_there_is_is_refused_by_name(given_options, message):
    limits = MemoryLimits(total_bytes=(2 << 30) - 1, available_bytes=512 << 20)
    with pytest.raises(ConfigError) as caught:
        capacity_of(PoolOptions(**given_options), 2, limits)
    assert str(caught.value) == message


def test_what_a_refusal_recommends_is_accepted():
    limits = MemoryLimits(total_bytes=1999, available_bytes=1000)
    assert capacity_of(PoolOptions(capacity_bytes=500), 2, limits) == 500
    assert capacity_of(PoolOptions(total_capacity_bytes=1000), 2, limits) == 500


def test_a_system_that_does_not_tell_refuses_nothing():
    assert capacity_of(PoolOptions(capacity_bytes=1 << 60), 1, None) == 1 << 60


def test_this_system_is_asked_by_default():
    with pytest.raises(ConfigError, match="this machine has"):
        PoolOptions(capacity_bytes=1 << 60).capacity_at(SITE)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("total_capacity_bytes", 0),
        ("capacity_bytes", -1),
        ("transfer_threads", 0),
        ("transfer_threads", 17),
        ("queue_limit", 0),
        ("numa_node", -1),
        ("prefault", 2),
        ("capacity_bytes", "4 gigs"),
    ],
)
def test_a_value_out_of_range_or_type_is_refused_by_name(name, value):
    with pytest.raises(ConfigError, match=name):
        parse(**{name: value})


def test_a_size_without_its_unit_is_refused():
    with pytest.raises(ConfigError, match=r'is 32 bytes, which holds no KV; write .* "32GiB"$'):
        PoolOptions(total_capacity_bytes=32).share_bytes(1)


@pytest.mark.parametrize(
    ("total_gib", "engines", "message"),
    [
        (800, 1, "800 GiB, but 200 GiB are available; set it to at most 150 GiB"),
        (100, 4, "100 GiB, which makes 400 GiB .*4 engines.*, but 200 GiB .* at most 37.5 GiB"),
    ],
)
def test_all_pools_of_a_host_together_must_fit_into_free_memory(
    monkeypatch, total_gib, engines, message
):
    limits = MemoryLimits(total_bytes=2 << 40, available_bytes=200 << 30)
    monkeypatch.setattr("umbp.machine.limits.memory_limits", lambda: limits)
    site = HostSite(rank_count=8, engine_count=engines)
    options = PoolOptions(total_capacity_bytes=total_gib << 30)
    with pytest.raises(ConfigError, match=message):
        checks.require(options.footprint(site), Machine.here())
    checks.require(
        PoolOptions(total_capacity_bytes=(200 << 30) // engines).footprint(site), Machine.here()
    )
    # Once the workers run, the memory that they have taken is no longer free.
    check_backend(
        MemoryBackend,
        MemoryOptions(total_capacity_bytes=total_gib << 30),
        HostSite(rank_count=8, has_workers=False),
    )
