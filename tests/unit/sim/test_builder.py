# SPDX-License-Identifier: Apache-2.0
"""The builder works without umbp, so that benchmarks can run it with any release."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import sys
sys.modules["umbp"] = None
from lab import builder
from lab.cache_groups import Layer, cache_config

config = builder.make_config(builder.make_model(64), 4, max_num_seqs=2, max_num_batched_tokens=8)
config.cache_config.num_gpu_blocks = 16
cache = cache_config(16, [Layer(4).group("layer")])
scheduler, hasher = builder.make_scheduler(config, cache), builder.make_hasher(config, cache)
for name in "ab":
    request, counts = builder.make_request(name, list(range(13)), 2, hasher), []
    scheduler.add_request(request)
    while not request.is_finished():
        step = scheduler.schedule()
        counts.append(step.total_num_scheduled_tokens)
        scheduler.update_from_output(step, builder.fixed_output(scheduler, step, None, token=7))
    print("result", counts, list(request.output_token_ids))
"""


@pytest.mark.slow
def test_it_runs_requests_without_umbp():
    root = Path(__file__).parents[3]
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    results = [line for line in done.stdout.splitlines() if line.startswith("result")]
    assert results == ["result [8, 5, 1] [7, 7]", "result [1, 1] [7, 7]"], done.stderr
