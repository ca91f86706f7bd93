# SPDX-License-Identifier: Apache-2.0
"""A backend that is wrong fails when its module is imported."""

import time
from typing import Any

import pytest

from umbp.backends.base import Backend, EpochSource, LookupClient, SharedBackend, WorkerPool
from umbp.errors import UsageError


def define(base: type, **names: Any) -> type:
    return type("Mine", (base,), names)


@pytest.mark.parametrize(
    ("base", "wrong", "right"),
    [
        (Backend, "contain_is_local", "contains_is_local"),
        (Backend, "kv_cache_acess", "kv_cache_access"),
        (Backend, "follow_sleep_mode", "follows_sleep_mode"),
        (Backend, "stage_kv", "stages_kv"),
        (SharedBackend, "open_epoc", "open_epoch"),
        (WorkerPool, "take_eviction", "take_evictions"),
        (WorkerPool, "waits", "wait"),
        (LookupClient, "counter", "counters"),
    ],
)
def test_a_misspelt_name_is_refused_with_the_right_one(base: type, wrong: str, right: str) -> None:
    message = f"^Mine.{wrong} is unknown to umbp: rename it to {right}, or to _{wrong} if"
    with pytest.raises(UsageError, match=message):
        define(base, **{wrong: True})
    define(base, **{right: getattr(base, right), f"_{wrong}": True})


def test_names_of_the_backend_s_own_are_allowed() -> None:
    pool = define(WorkerPool, load_all=1, loads=2, is_closed=3, registered=4)
    define(pool, evict=1)
    define(EpochSource, close=1)


@pytest.mark.parametrize(
    ("names", "message"),
    [
        ({"kv_cache_access": "IPC"}, "kv_cache_access is 'IPC', expected one of IN_PROCESS, REG"),
        ({"hit_source": "peer"}, "hit_source is 'peer', expected one of host, p2p, disk"),
        ({"options_type": dict}, "options_type is <class 'dict'>, expected an attrs class"),
        ({"pool_in_worker": False}, "pool_in_worker is False: .* derive the class from SharedB"),
    ],
)
def test_a_value_that_umbp_cannot_use_is_refused(names: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=f"^Mine.{message}"):
        define(Backend, **names)


def test_a_pool_without_wait_sleeps_instead_of_polling() -> None:
    names = {name: lambda *_: None for name in WorkerPool.__abstractmethods__}
    begun_s = time.monotonic()
    define(WorkerPool, **names)().wait(0.01)
    assert time.monotonic() - begun_s >= 0.01
