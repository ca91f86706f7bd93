# SPDX-License-Identifier: Apache-2.0
"""The fleet on the clock, and the benchmark of a store's reads and writes."""

import re
import sys
from unittest import mock

import pytest

from benchmarks.cache import store
from benchmarks.hits.clock.jobs import Figures
from benchmarks.hits.fleet import cases, main
from benchmarks.hits.fleet.cases import PHASES, Entry
from lab.releases import vllm_is_before
from umbp.errors import ConfigError


def samples_of(**figures):
    return {
        Entry.parse(name.replace("_", "=")): [
            dict.fromkeys(PHASES, Figures(turns, 0, 0, p90, 0, 0))
        ]
        for name, (turns, p90) in figures.items()
    }


@pytest.mark.parametrize(
    ("figures", "missed"),
    [
        ({"store_1": (97, 11)}, 0),
        ({"store_1": (96, 11)}, 3),
        ({"store_1": (97, 11.2)}, 3),
        ({"store_3": (140, 2.5)}, 0),
        ({"store_3": (139, 2.6)}, 2),
    ],
)
def test_the_verdict_counts_the_missed_targets(figures, missed, capsys):
    assert main.report(samples_of(umbp=(100, 10), **figures)) == missed
    assert capsys.readouterr().out.count("MISSED") == missed


@pytest.mark.parametrize("text", ["store", "store=0", "store=fast", "umbp=3", "simple"])
def test_an_unknown_contender_is_refused(text):
    with pytest.raises(ConfigError, match="store=GB_PER_S"):
        Entry.parse(text)


@pytest.mark.slow
@pytest.mark.shared
@pytest.mark.skipif(vllm_is_before(0, 36), reason="the peer is the tier of vLLM 0.36")
def test_a_fast_store_saves_prefill_and_a_very_slow_one_changes_nothing(tmp_path):
    rows = (
        f"{stream},{5 * n},0,{40_000 + 500 * n},10,{int(n > 0)},{(39_500 + 500 * n) * (n > 0)}\n"
        for stream in range(2)
        for n in range(40)
    )
    (trace := tmp_path / "trace.csv").write_text(
        "stream,time_s,duration_s,input,output,back,shared\n" + "".join(rows)
    )
    given = main._parser().parse_args([str(trace), "--agents", "4", "--seeds", "1"])
    entries = list(map(Entry.parse, ("umbp", "store=0.1", "store=10", "vllm-tier=10")))
    samples = main._measure(given, entries)
    without, slow, fast, peer = (
        cases.mean(samples, one, "restarts", "computed_share") for one in entries
    )
    assert slow == pytest.approx(without, rel=0.02)
    assert max(fast, peer) < 0.8 * without


@pytest.mark.slow
@pytest.mark.shared
@pytest.mark.skipif(vllm_is_before(0, 36), reason="the peer is the tier of vLLM 0.36")
def test_the_benchmark_of_reads_prints_both_tiers_and_leaves_nothing(tmp_path, capsys):
    flags = "--block-kib 64 --total-mib 4 --rounds 1 --listed-tb 0.002"
    with mock.patch.object(sys, "argv", ["store.py", str(tmp_path), *flags.split()]):
        assert store.main() == 0
    printed = capsys.readouterr().out
    assert len(re.findall(r"umbp +[\d.]+ GB/s, [\d.]+ CPU s/GB +vLLM", printed)) == 3
    assert "it finds 960 blocks" in printed
    assert not any(tmp_path.iterdir())
