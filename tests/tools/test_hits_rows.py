# SPDX-License-Identifier: Apache-2.0
"""The draws of the table of hits, its file of results and its verdict, without an engine."""

import itertools
from types import SimpleNamespace

import pytest

from benchmarks.hits import table
from benchmarks.hits.families import FAMILIES
from benchmarks.hits.family_draws import BOUNDS, draw_of, queries, scale_of, sizes
from benchmarks.hits.random_traffic import Draw, Request, length
from benchmarks.hits.rows import Case, Run, add_row, read_rows, spreads, verdict, write_runs
from benchmarks.hits.traffic import TRAFFIC


def cases_of(flags):
    return list(itertools.chain(*table._cases(table._parser().parse_args(flags.split()))))


@pytest.fixture(scope="module")
def standard():
    return [case for case in cases_of("") if case.seed is not None]


def test_the_standard_draws_have_every_family_and_every_pool(standard):
    assert len(standard) >= 100
    assert {case.family for case in standard} == set(FAMILIES)
    assert {case.setup for case in standard} == {"memory", "shared", "disk"}


@pytest.mark.slow
def test_some_standard_draws_have_long_waves_whose_answers_come_back(standard):
    draws = (draw_of(case.family, case.setup, case.seed) for case in standard)
    shapes = (one for drawn in draws for mix in drawn.mixes for one in mix)
    long = (one for one in shapes if one["kind"] == "waves" and one["size"] > 180)
    back = (one for one in long if one["whole:rewritten:dropped"] == "1:0:0")
    assert len(list(itertools.islice(back, 2))) == 2


@pytest.mark.parametrize("kind", TRAFFIC)
def test_each_hand_made_kind_runs_with_any_pool(kind):
    cases = cases_of(f"--families phi3 --setups memory --traffic {kind} --pools 3 5")
    assert cases == [Case("phi3", "memory", kind, pool) for pool in (3, 5)]


def test_a_draw_has_the_same_beginnings_in_tokens_as_in_blocks():
    prompt, answer, other, question = (range(at, at + 10) for at in range(0, 40, 10))
    asked = [
        Request(0, 0, (prompt,), answer),
        Request(0, 0, (prompt,), other),
        Request(0, 0, (prompt, answer, question), range(40, 41)),
        Request(0, 0, (prompt, answer[:4], range(41, 47)), range(47, 48), has_template=True),
        Request(0, 0, (prompt, answer[:4], range(41, 47), range(48, 50)), range(50, 51)),
    ]
    load = queries(Draw(0, asked, 1, 1, 51, []), 64)
    first, sample, whole, rewritten, after = load
    assert sample.prompt is first.prompt
    assert [one.is_rushed for one in load] == [False, True, False, False, False]
    said = first.prompt + first.answer
    assert whole.prompt[: len(said)] == said
    assert rewritten.prompt[: 13 * 64] == said[: 13 * 64]
    assert rewritten.prompt[: 16 * 64] != said[: 16 * 64]
    assert after.prompt[: len(rewritten.prompt) - 8] == rewritten.prompt[:-8]
    assert after.prompt[: len(rewritten.prompt)] != rewritten.prompt


def test_the_longest_request_of_a_draw_fits_the_engine():
    longest = (range(at, at + 10) for at in range(0, BOUNDS.longest, 10))
    *prompt, answer = longest
    assert length((*prompt, answer)) == BOUNDS.longest
    drawn = Draw(0, [Request(0, 0, tuple(prompt), answer, True)], 1, 1, BOUNDS.longest, [])
    for family in FAMILIES.values():
        (query,) = queries(drawn, family.drawn_tokens)
        assert len(query.prompt) + len(query.answer) < scale_of(family).model_tokens


def test_a_pool_grows_by_the_states_of_its_family():
    asked = [Request(n, n, (range(n, n + 8),), range(n + 8, n + 10)) for n in range(0, 40, 10)]
    drawn = Draw(0, asked, 1, 1000, 40, [])
    for states, expected in ((0, 1000), (3, 1300)):
        made = SimpleNamespace(least_blocks=5, room=lambda tokens, more=states: tokens / 64 + more)
        gpu, pool = sizes(drawn, made, 64)
        assert pool == expected
        assert 1 <= pool / gpu <= 16


def runs_of(case, computed):
    counts = {"umbp": computed, "offloading": 100, "simple": 150}
    return [Run(case, name, 200, count, 0) for name, count in counts.items()]


@pytest.mark.parametrize(("lost", "status"), [(1, 0), (3, 1)])
def test_draws_are_judged_by_their_95th_percentile(capsys, lost, status):
    cases = [Case("llama", "disk", f"random {seed}", 2) for seed in range(40)]
    runs = [run for case in cases for run in runs_of(case, 150 if case.seed < lost else 108)]
    assert verdict(runs) == status
    flags = "--families llama --setups disk --traffic random --seeds 0"
    assert f"1.50  {flags}\n  {draw_of('llama', 'disk', 0)}" in capsys.readouterr().out
    assert [case.key for case in cases_of(flags)] == [cases[0].key]


@pytest.mark.parametrize(("computed", "status"), [(105, 0), (106, 1)])
def test_each_hand_made_row_is_judged(computed, status):
    drawn, made = Case("llama", "memory", "random 0", 2), Case("llama", "memory", "chats", 4)
    assert verdict(runs_of(drawn, 100) + runs_of(made, computed)) == status


def test_the_spreads_are_those_of_each_family_and_set_up_and_of_all_draws():
    ratios = {
        Case("llama", "memory", "random 0", 2): 1.0,
        Case("llama", "disk", "random 0", 2): 2.0,
        Case("phi3", "memory", "random 0", 2): 4.0,
        Case("phi3", "memory", "chats", 2): 9.0,
    }
    medians = {name: one.median for name, one in spreads(ratios).items()}
    assert medians == {"llama": 1.5, "phi3": 4, "memory": 2.5, "disk": 2, "all": 2}


def test_a_draw_replaces_its_earlier_runs_in_a_file_even_with_another_pool(tmp_path):
    path, old = tmp_path / "table.json", Case("llama", "memory", "random 0", 2)
    new, other = old._replace(pool=3), old._replace(traffic="random 1")
    write_runs(path, {"seeds": [0]}, runs_of(old, 1) + runs_of(other, 2))
    add_row(path, new, runs_of(new, 3))
    assert read_rows(path) == ({"seeds": [0]}, {other: runs_of(other, 2), new: runs_of(new, 3)})
