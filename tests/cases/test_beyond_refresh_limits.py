# SPDX-License-Identifier: Apache-2.0
"""At ten times a limit of refreshes, umbp has the hits of an LRU pool that knows no queue.

Most trials change the limit, because the traffic that passes the real one takes minutes.
"""

import functools
from collections import deque
from unittest import mock

import held_pool
import pytest
import scheduler_rig
from scheduler_rig import BLOCK_TOKENS

from umbp.connector.setup import open_scheduler_side
from umbp.retention.refreshes import Refreshes

pytestmark = pytest.mark.slow

BLOCKS = 4
OBJECT_BYTES = 128
TICK_S = 0.02


def prompt(number):
    return [number % 500, number // 500] * (BLOCK_TOKENS // 2 * BLOCKS) + [0]


def computed(make_rig, policy, waiting, pool_prompts, *, outputs=1, **fields):
    """Lets so many prompts queue three times. Returns how many tokens vLLM has computed."""
    options = functools.partial(held_pool.MemoryOptions, eviction_policy=policy)
    with mock.patch.object(held_pool, "MemoryOptions", options):
        pool = held_pool.HeldPool(capacity_bytes=pool_prompts * BLOCKS * OBJECT_BYTES)
    steps = []
    opened = functools.partial(open_scheduler_side, clock=lambda: TICK_S * len(steps))
    with (
        mock.patch.object(scheduler_rig, "HeldPool", return_value=pool),
        mock.patch("umbp.connector.connector.open_scheduler_side", opened),
    ):
        rig = make_rig(eviction_policy=policy, **{"blocks": 12, **fields})
    queue = deque(rig.add(f"turn {at}", prompt(at), outputs=outputs) for at in range(waiting))
    for at in range(waiting, 4 * waiting):
        while not queue[0].is_finished():
            steps.append(rig.step().total_num_scheduled_tokens)
        queue.popleft()
        if at < 3 * waiting:
            queue.append(rig.add(f"turn {at}", prompt(at % waiting), outputs=outputs))
    rig.run()
    rig.check_at_rest()
    rig.stop_lookups()
    return sum(steps)


REFRESHES, PREFIXES = "umbp.retention.refreshes", "umbp.retention.checks"
RUNNING = {"outputs": 12, "blocks": 30}
TRIALS = {
    "waiting requests": (
        {f"{REFRESHES}.HELD_MAX": 2, "umbp.retention.hold_queue.HELD_MAX": 2},
        20,
        {},
    ),
    "a burst": ({}, 80, {"blocks": 210, "requests": 40, "step_tokens": 4096, "outputs": 4}),
    "keys of a step": ({f"{REFRESHES}.KEYS_PER_STEP": 1}, 24, {}),
    "keys of a second": ({f"{REFRESHES}.KEYS_PER_S": (16, 64)}, 24, {}),
    "rounds of a turnover": ({f"{REFRESHES}.ROUNDS_PER_TURNOVER": 0.1}, 24, {}),
    "time between rounds": ({f"{REFRESHES}.ROUND_GAP_S": 10.0}, 24, {}),
    "late reports": ({f"{PREFIXES}._CHECK_LIFETIME_S": TICK_S / 10}, 24, RUNNING),
    "a long shortage": (
        {"umbp.retention.thrashing.THRASHING_REQUESTS": 1},
        24,
        RUNNING,
    ),
    "a short shortage": (
        {"umbp.retention.thrashing.THRASHING_REQUESTS": 640},
        24,
        RUNNING,
    ),
}


# In a burst, 40 copies race for the room of the larger pool, so its runs differ by a tenth.
CASES = [(one, share) for one in TRIALS for share in (0.5, 0.9) if (one, share) != ("a burst", 0.9)]


@pytest.mark.parametrize(("trial", "pool_share"), CASES)
def test_umbp_is_no_worse_than_lru(make_rig, monkeypatch, trial, pool_share):
    limits, waiting, fields = TRIALS[trial]
    traffic = waiting, int(pool_share * waiting)
    with mock.patch.object(Refreshes, "are_due", return_value=False):
        plain = computed(make_rig, "lru", *traffic, **fields)
    for name, value in limits.items():
        monkeypatch.setattr(name, value)
    found = [computed(make_rig, policy, *traffic, **fields) for policy in ("lru", "prefix")]
    assert max(found) <= plain
