# SPDX-License-Identifier: Apache-2.0
"""No rank waits for one that will not come. Two processes, with torch's real store and groups."""

import functools
import json
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import vllm.distributed
from torch import distributed

from umbp.connector.vllm_compat import nodes, running

PATIENCE_S = 240
DATA_PARALLEL = SimpleNamespace(parallel_config=SimpleNamespace(data_parallel_size=2))


@running.failing_together()
def second_rank_fails(exchanges_before, rank):
    for done in range(3):
        if (rank, done) == (1, exchanges_before):
            raise OSError("no memory")
        if done < 2:
            running.gather(rank)


def first_rank_promises(rank):
    if rank == 0:
        nodes.promise_fingerprints(DATA_PARALLEL)
        with mock.patch.object(nodes, "_ANSWER_TIMEOUT_S", 1):
            nodes.require_promises()


def both_promise(_):
    nodes.promise_fingerprints(DATA_PARALLEL)
    nodes.require_promises()


STARTS = {
    **{f"fails after {count}": functools.partial(second_rank_fails, count) for count in range(3)},
    "one promise": first_rank_promises,
    "two promises": both_promise,
}


def run_rank(rank, folder):
    distributed.init_process_group(
        "gloo", f"file://{folder}/store", timedelta(seconds=60), rank=rank, world_size=2
    )
    both = SimpleNamespace(world_size=2, ranks=[0, 1], cpu_group=distributed.group.WORLD)
    alone = SimpleNamespace(world_size=1)
    for name, group in {"tp": both, "dp": both, "pp": alone, "pcp": alone}.items():
        setattr(vllm.distributed, f"get_{name}_group", mock.Mock(return_value=group))
    running.calling_worker = mock.Mock(return_value=SimpleNamespace(rank=rank))
    errors = dict.fromkeys(STARTS)
    for name, start in STARTS.items():
        try:
            start(rank)
        except (OSError, ValueError) as error:
            errors[name] = str(error)
        distributed.barrier()
    Path(folder, str(rank)).write_text(json.dumps(errors))


@pytest.fixture(scope="module")
def errors(tmp_path_factory):
    """Has, for each start, the error of each rank."""
    folder = tmp_path_factory.mktemp("ranks")
    variables = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": os.pathsep.join(sys.path)}
    ranks = [
        subprocess.Popen([sys.executable, __file__, one, folder], env=variables) for one in "01"
    ]
    try:
        assert [one.wait(PATIENCE_S) for one in ranks] == [0, 0]
    finally:
        for one in ranks:
            one.kill()
            one.wait()
    found = [json.loads((folder / one).read_text()) for one in "01"]
    return {name: [one[name] for one in found] for name in STARTS}


@pytest.mark.slow
@pytest.mark.parametrize("exchanges", range(3))
def test_an_error_of_one_rank_ends_the_start_of_both(errors, exchanges):
    assert errors[f"fails after {exchanges}"] == ["rank 1: no memory", "no memory"]


@pytest.mark.slow
def test_engines_that_share_experts_must_all_promise_their_fingerprints(errors):
    assert errors["one promise"][0].startswith("data-parallel rank 1 has no umbp with a disk")
    assert errors["two promises"] == [None, None]


if __name__ == "__main__":
    run_rank(int(sys.argv[1]), sys.argv[2])
