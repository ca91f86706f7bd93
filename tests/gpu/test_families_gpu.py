# SPDX-License-Identifier: Apache-2.0
"""After a restore, each family answers as it does after a hit in vLLM's own cache.

The engines of one backend run side by side, because each compiles kernels for a minute.
``UMBP_TEST_OPTIONS`` may have further options of umbp, as a JSON object.
"""

import json
import math
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from family_engine import ENVIRONMENT, distance, run_trials
from family_models import FAMILIES

from lab.releases import vllm_is_before

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
    pytest.mark.skipif(vllm_is_before(0, 35), reason="these models need vLLM 0.35"),
]

ENGINE_BYTES = 8 << 30
"""Ample GPU memory for one engine."""


@pytest.fixture(params=["memory", "embedded"], scope="module")
def runs(request, engines):
    """A future with the result of ``run_trials`` for each family that pytest has selected."""
    if request.param == "embedded":
        request.getfixturevalue("mori")
    options = {"backend": request.param, **json.loads(os.environ.get("UMBP_TEST_OPTIONS", "{}"))}
    selected = [
        item.callspec.params for item in request.session.items if item.module is request.module
    ]
    names = dict.fromkeys(one["family"] for one in selected if one["runs"] == request.param)
    with pytest.MonkeyPatch.context() as patch:
        for variable, value in ENVIRONMENT.items():
            patch.setenv(variable, value)
        processes = {name: engines.process() for name in names}

    def run(name):
        try:
            return processes[name].run(run_trials, FAMILIES[name], options, engines.models / name)
        finally:
            processes[name].kill()

    at_once = max(1, torch.cuda.get_device_properties(0).total_memory // ENGINE_BYTES)
    with ThreadPoolExecutor(at_once) as threads:
        yield {name: threads.submit(run, name) for name in names}


@pytest.mark.parametrize(
    ("family", "length"), [(name, length) for name in FAMILIES for length in FAMILIES[name].lengths]
)
def test_a_restore_equals_a_prefix_hit(runs, family, length):
    trials, counters = runs[family].result()
    sys.stderr.write(f"{ {name: count for name, count in counters.items() if count} }\n")
    trial = trials[length]
    first, *others, hit = trial.hits
    assert trial.cold.cached == 0
    assert not any(answer.restored for answer in trial.hits)
    assert trial.restored.restored == trial.restored.cached == hit.cached > 0
    assert trial.direct.restored == first.cached
    if length == 840:
        assert trial.direct.restored == 832
    zero = ("loads_failed", "stores_failed", "leases_open", "blocks_pinned", "events_refused")
    assert {name: counters[name] for name in zero if counters[name]} == {}

    # What the kernels vary by themselves. Usually 0, and the restore must then be equal.
    noise = max(distance(other, hit) for other in others)
    assert trial.restored.tokens == hit.tokens or noise
    assert distance(trial.restored, hit) <= 3 * noise < math.inf
    # Beyond its budget, an indexer varies as much as the weakest control changes the output.
    if length <= FAMILIES[family].config.get("indexer_budget", math.inf):
        assert min(trial.controls) > 3 * noise, "a group does not matter, so this proves nothing"


@pytest.mark.parametrize(
    ("family", "length"), [(name, length) for name in FAMILIES for length in FAMILIES[name].lengths]
)
def test_a_restore_onto_the_gpus_attention_blocks_equals_a_prefix_hit(runs, family, length):
    trial = runs[family].result()[0][length]
    _, *others, hit = trial.hits
    noise = max(distance(other, hit) for other in others)
    for on_gpu, answer in trial.completed:
        assert answer.cached == hit.cached
        if on_gpu < hit.cached:
            assert answer.restored == hit.cached - on_gpu
        assert answer.tokens == hit.tokens or noise
        assert distance(answer, hit) <= 3 * noise < math.inf
