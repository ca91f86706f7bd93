# SPDX-License-Identifier: Apache-2.0
"""LMCache and the connectors on MORI's pool restore in the benchmarks.

A peer that a benchmark has broken would only look slow, so each test needs its hits.
"""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.common.lmcache_shim import old_vllm_names
from benchmarks.hits import main as hits
from benchmarks.hits.clock import results
from benchmarks.serve import main as serve
from lab.releases import vllm_is_before

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"

needs_lmcache = pytest.mark.skipif(
    importlib.util.find_spec("lmcache") is None,
    reason="LMCache is not installed: see benchmarks/README.md",
)


IN_ORDER = """
import functools, runpy
from benchmarks.hits.connectors import CONNECTORS
name = "umbp-embedded"
CONNECTORS[name] = functools.partial(CONNECTORS[name], lost_prefix_wait_percent=0)
runpy.run_module("benchmarks.hits.main", run_name="__main__")
"""
"""Starts the clock without the wait for lost prefixes, which lets few agents get most hits."""


def computed_shares(folder, options, pause_s=0, program=(BENCHMARKS / "hits",)):
    """Runs the clock with agents who repeat their prompts. A GPU holds two of them.

    Each run has a process of its own, because MORI reads its variables only once.
    """
    turns = [f"{pause_s},0,20481,20,{int(n > 0)},20481\n" for n in range(99)]
    rows = (f"{stream},{turn}" for stream in range(2) for turn in turns)
    trace, path = folder / "trace.csv", folder / "runs.json"
    trace.write_text("stream,time_s,duration_s,input,output,back,shared\n" + "".join(rows))
    options += " --clock --seeds 1 --gpu-tokens 49152 --warm-up 15 --seconds 5"
    command = [sys.executable, *program, trace, "--json", path, *options.split()]
    done = subprocess.run(
        command, cwd=BENCHMARKS.parent, capture_output=True, text=True, check=False
    )
    assert "turns/min" in done.stdout, done.stderr
    runs = results.read(path)
    assert not any(one.notes["failed_loads"] for one in runs.values())
    return {
        (str(key.contender), key.load.pool): one.figures.computed_share for key, one in runs.items()
    }


@pytest.mark.slow
@pytest.mark.mori
@pytest.mark.parametrize(("names", "least"), [("umbp-embedded", 0.6), ("store store-lazy", 0.75)])
def test_a_pool_of_mori_hits_only_while_it_holds_the_agents(tmp_path, names, least):
    """A pool of 1 holds 30 % of the prompts, which umbp can hit. A pool of 2 would hold 60 %."""
    if "store" in names and vllm_is_before(0, 36):
        pytest.skip("the clock runs UMBPStoreConnector with vLLM 0.36")
    options = f"--agents 8 --pools 1 8 --connectors {names}"
    shares = computed_shares(tmp_path, options, program=("-c", IN_ORDER))
    for name in names.split():
        assert shares[name, 8] < 0.25 < least < shares[name, 1]


@needs_lmcache
@pytest.mark.xslow
@pytest.mark.shared
def test_lmcache_evicts_at_its_own_watermarks_and_leaves_umbp_as_it_is(tmp_path):
    """The agents take 83 % of a pool of 4."""
    options = "--agents 8 --pools 4 8 --connectors lmcache lmcache-tuned umbp"
    shares = computed_shares(tmp_path, options)
    assert shares.pop(("lmcache", 4)) > 0.15 > max(shares.values())


@needs_lmcache
@pytest.mark.xslow
@pytest.mark.shared
def test_engines_share_the_server_of_lmcache(tmp_path):
    """Each engine's share of the pool holds half of the agents, who visit all engines."""
    options = "--engines 3 --agents 4 --pools 2.5 --connectors lmcache-tuned simple"
    shared, private = computed_shares(tmp_path, options, pause_s=2).values()
    assert shared < 0.15 < private


@needs_lmcache
@pytest.mark.xslow
@pytest.mark.shared
def test_lmcache_starts_and_restores_behind_vllm_serve(tmp_path):
    options = "--device=cpu --small --connectors=LMCache --cases=restore --restores=1"
    command = [sys.executable, BENCHMARKS / "serve", *options.split(), f"--logs={tmp_path}"]
    variables = os.environ | {"XDG_CACHE_HOME": str(tmp_path)}
    subprocess.run([*command, f"--json={tmp_path}/run.json"], env=variables, check=True)
    samples = json.loads((tmp_path / "run.json").read_text())["cases"]["restore"]["samples"]
    assert samples["LMCache"][0]["restored_cached"] == 512


@pytest.mark.slow
@pytest.mark.skipif(vllm_is_before(0, 35), reason="LMCache needs no shim before vLLM 0.35")
def test_the_shim_gives_a_group_its_old_spec_only_while_it_is_open():
    from lab.cache_groups import Layer

    group = Layer(16, sliding_window=128).group("layer")
    with old_vllm_names():
        spec = group.kv_cache_spec
    assert (type(spec).__name__, spec.sliding_window) == ("SlidingWindowSpec", 128)
    assert not hasattr(group, "kv_cache_spec")


@pytest.mark.parametrize(
    ("main", "options", "package", "fix"),
    [
        (hits.main, "t.csv --clock --connectors lmcache", "lmcache", "pip install"),
        (hits.main, "t.csv --clock --connectors store", "mori", "--profile mori --newest-vllm"),
        (lambda _: serve.main(), "--small --connectors LMCache", "lmcache", "pip install"),
    ],
)
def test_a_missing_package_gets_one_line(monkeypatch, capsys, main, options, package, fix):
    monkeypatch.setitem(sys.modules, package, None)
    monkeypatch.setattr(sys, "argv", ["benchmark", *options.split()])
    with pytest.raises(SystemExit):
        main(options.split())
    (line,) = capsys.readouterr().err.splitlines()
    assert fix in line
