# SPDX-License-Identifier: Apache-2.0
"""The benchmark splits the time to a first token by the trace of vLLM's real scheduler."""

import bisect
import time

import attrs
import pytest
from scheduler_rig import BLOCK_TOKENS

from benchmarks.serve import split


def prompt(token, blocks):
    return [token] * (BLOCK_TOKENS * blocks + 1)


def test_each_wait_goes_to_its_part_and_the_parts_add_up(make_rig, tmp_path):
    rig = make_rig(blocks=12, report_dir=str(tmp_path), trace_bytes=1 << 20)
    ends_s = []

    def steps(count):
        for _ in range(count):
            rig.step()
            ends_s.append(time.monotonic())

    rig.serve("first", prompt(1, 4))
    rig.forget_local()
    rig.add("large", prompt(2, 8), outputs=30)
    steps(3)
    rig.pool.holds_loads = True
    rig.add("cmpl-seed.1.0-0-abc", prompt(1, 4), outputs=30)
    steps(3)
    rig.abort("large")
    rig.add("cmpl-seed.1.1-0-def", prompt(3, 1))
    steps(5)
    rig.pool.release()
    steps(4)

    # On this clock, a step takes one second, and an event a ten-thousandth.
    played = [
        attrs.evolve(one, now_s=bisect.bisect(ends_s, one.now_s) + one.number / 1e4)
        for one in split.read(tmp_path)
    ]
    sample = {"first_s": [[1, 1], [12, 5]], "begun_s": 0, "loaded_bytes": 400}
    (found,) = split.of_round(played, "seed", sample, {"seed.1.0": 2, "seed.1.1": 5})
    assert (found["turn"], found["user"], found["bytes"]) == (1, 0, 400)
    assert sum(found[part] for part in split.PARTS) == pytest.approx(12)
    assert all(found[part] > 0 for part in split.PARTS)
    in_steps = {part: round(found[part]) for part in split.PARTS}
    assert in_steps == {"arrival": 1, "room": 4, "lookup": 0, "load": 5, "step": 2}
