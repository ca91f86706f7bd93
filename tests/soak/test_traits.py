# SPDX-License-Identifier: Apache-2.0
"""Each option, and each setting that the connector reads, is drawn or has a reason."""

import dataclasses
import operator
import re
from collections import Counter
from pathlib import Path

import attrs
import pytest

from lab.releases import vllm_is_before
from soak import reads, undrawn
from soak.engines.scenario import ACTIONS
from soak.models import model_of, why_impossible
from soak.pairs import ROWS, accepted, all_pairs, draw_pairs, families, pairs_of, plain
from soak.runner import with_folders
from soak.scenario import may_restore
from soak.traits import TRAITS, with_fields
from soak.worker import Settings, scenario_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.shared,
    pytest.mark.skipif(vllm_is_before(0, 36), reason="the names are those of the newest release"),
]

TESTS = Path(__file__).parents[1]
DRAWN = {name for trait in TRAITS for name in trait.draws}
ADVICE = "draw them in tests/soak/traits.py, or give a reason in tests/soak/undrawn.py"


@pytest.fixture(scope="module")
def read():
    return reads.settings_read(reads.connector_sources())


def listed(entries):
    return {name for entry in entries for name in entry.names}


def test_each_option_is_drawn_or_has_a_reason():
    assert reads.options() - DRAWN == listed(undrawn.OPTIONS), ADVICE


def test_each_setting_that_the_connector_reads_is_drawn_or_has_a_reason(read):
    assert read.keys() - DRAWN - undrawn.ALWAYS_SET == listed(undrawn.SETTINGS), ADVICE


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("vllm_config.scheduler_config.stream_interval", "stream_interval"),
        ("def f(anything): return anything.max_logprobs", "max_logprobs"),
        ("a = b.cache_config\ngetattr(a, 'mamba_block_size', 0)", "mamba_block_size"),
        ("x, y = 1, self._vllm_config.parallel_config\ny.rank", "rank"),
        ("request.seed, vllm_config.model_config.seed", "seed"),
        ("attrgetter('model_config.enforce_eager')", "enforce_eager"),
        ("envs.VLLM_BATCH_INVARIANT", "VLLM_BATCH_INVARIANT"),
        ("getattr(envs, 'VLLM_OF_A_LATER_RELEASE', 0)", "VLLM_OF_A_LATER_RELEASE"),
        ("NAME = 'SOME_VARIABLE'\nos.environ.get(NAME)", "SOME_VARIABLE"),
        ("os.getenv('SOME_VARIABLE')", "SOME_VARIABLE"),
        ("'SOME_VARIABLE' in os.environ", "SOME_VARIABLE"),
    ],
)
def test_a_new_read_is_found(source, name):
    assert reads.settings_read({"new.py": source}) == {name: {"new.py"}}


@pytest.mark.parametrize("entry", undrawn.OPTIONS + undrawn.SETTINGS, ids=lambda one: one.names[0])
def test_a_reason_holds(read, entry):
    assert entry.only_in or entry.tests
    for name in entry.names if entry.only_in else ():
        assert [file for file in read[name] if not file.startswith(tuple(entry.only_in))] == []
    texts = []
    for file, test in (one.split("::") for one in entry.tests):
        texts.append((TESTS / file).read_text(encoding="utf-8"))
        assert f"def {test}(" in texts[-1]
    if entry.action:
        assert entry.action in ACTIONS
        texts += [file.read_text(encoding="utf-8") for file in TESTS.glob("soak/engines/*.py")]
    for name in entry.names if texts else ():
        assert re.search(rf"\b{name.replace('_', '[-_]')}\b", "\n".join(texts)), name


def values_of(scenario, name):
    """Returns what the connector of the last rank would read under a name."""
    with with_folders(with_fields(scenario, {"num_blocks": 64})) as placed:
        config = model_of(placed).rank_configs[-1]
    if name in reads.options():
        return config.kv_transfer_config.kv_connector_extra_config.get(name)
    values = []
    for path in reads.paths_of_settings()[name]:
        try:
            value = operator.attrgetter(path)(config)
        except AttributeError:  # A part of the path is None.
            value = None
        values.append(dataclasses.is_dataclass(value) or value)
    return values


@pytest.mark.xslow
@pytest.mark.parametrize("trait", [one for one in TRAITS if one.draws], ids=lambda one: one.name)
def test_a_trait_changes_what_it_claims_to_draw(trait):
    simple = (one for one in ("hybrid", "window") if trait in accepted(one, is_quick=False))
    without = plain(next(simple, "Kimi K3"))
    scenario = with_fields(without, trait.values(without))
    for name in trait.draws:
        assert values_of(scenario, name) != values_of(without, name), name


@pytest.mark.xslow
def test_the_seeds_of_make_prove_have_all_pairs():
    """``make prove`` also needs their scenarios to restore."""
    count = int(re.search(r'"long": (\d+)', (TESTS.parent / "tools/prove.py").read_text())[1])
    settings = Settings(0, 0, is_quick=False)
    drawn = [scenario_of(seed, settings) for seed in range(1, count, 4)]
    met = {pair for one in drawn for pair in pairs_of(one, has_restored=may_restore(one.options))}
    assert set(all_pairs(is_quick=False)) - met == set()
    assert {why_impossible(one) for one in drawn} == {None}


def test_later_seeds_combine_the_traits_anew():
    cycle = len(ROWS) * len(families(is_quick=True))
    first, second = (draw_pairs(number, 1, is_quick=True) for number in (0, cycle))
    assert first.options.kind is second.options.kind
    assert first.options != second.options


def test_a_family_lacks_only_the_traits_that_cannot_run_or_mean_nothing():
    names = families(is_quick=False)
    counts = Counter(one.name for name in names for one in accepted(name, is_quick=False))
    partly = {one.name for one in TRAITS if counts[one.name] < len(names)}
    of_hybrids = {"a match unit", "no match unit", "an interval of retention"}
    assert partly == {"a drafter", "context parallelism", *of_hybrids}
    assert len(counts) == len(TRAITS)


def test_a_scenario_without_a_restore_meets_no_feature_of_restores():
    scenario = with_fields(plain("dense"), {"has_kv_events": True, "kv_role": "kv_consumer"})
    scenario = attrs.evolve(scenario, features="aborts")
    assert pairs_of(scenario, has_restored=False) == [("dense", "a consumer")]
    assert ("dense", "KV events") in pairs_of(scenario, has_restored=True)
