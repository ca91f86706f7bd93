# SPDX-License-Identifier: Apache-2.0
"""With ``--video-pruning-rate``, a real engine gives the same answers with and without restores."""

import json
import os
import subprocess
import sys

import pytest
import vision_engine
from engine import ENVIRONMENT

pytestmark = pytest.mark.slow

RESTORED = {
    "text": 128,
    "video": 64,
    "video at a block's start": 32,
    "wide image": 128,
    "tall image": 32,
    "two images": 0,
    "image and video": 0,
}


@pytest.fixture(
    scope="module", params=["Qwen2_5_VL", pytest.param("Qwen3VL", marks=pytest.mark.xslow)]
)
def family(request):
    return request.param


@pytest.fixture(scope="module")
def run(family, tmp_path_factory):
    folder = tmp_path_factory.mktemp("vision")
    done = subprocess.run(
        [sys.executable, vision_engine.__file__, family, folder],
        env=os.environ | ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-4000:]
    return json.loads((folder / "answers.json").read_text())


@pytest.fixture
def restored(family):
    return RESTORED | ({"tall image": 128} if family == "Qwen3VL" else {})


def each(answers, field):
    return {name: answer[field] for name, answer in answers.items()}


def test_a_restore_changes_no_answer(run, restored):
    assert each(run["again"], "tokens") == each(run["first"], "tokens")
    assert each(run["again"], "restored") == restored


def test_nor_does_the_kv_of_an_earlier_release_whose_text_still_hits(run, restored):
    assert each(run["old KV"], "tokens") == each(run["first"], "tokens")
    assert each(run["old KV"], "restored") == restored | {"wide image": 32, "tall image": 32}


def test_umbp_stores_no_more_than_it_would_restore(run, restored):
    assert each(run["first"], "stored") == restored


def test_longer_restores_would_change_answers(run, family):
    """If a release of vLLM mends one of these, its rule in ``reusable.py`` may be needless."""
    first = each(run["first"], "tokens")
    changed = {
        name for name, one in each(run["old release"], "tokens").items() if one != first[name]
    }
    limited = RESTORED.keys() - {"text", "wide image"}
    assert (
        changed == limited if family == "Qwen2_5_VL" else {"image and video"} <= changed <= limited
    )


def test_no_restore_ends_between_an_image_and_its_start_token(run):
    _, restoring, computing = run["another image"]
    assert (restoring["restored"], computing["restored"]) == (32, 0)
    assert restoring["tokens"] == computing["tokens"]


def test_a_lone_image_gets_no_blocks_of_a_prompt_with_several(run, family):
    right, after_hit, later = run["spoiled image"]
    old, new = run["old image"]
    assert after_hit["tokens"] == later["tokens"] == new["tokens"] == right["tokens"]
    assert [one["restored"] for one in (after_hit, later, new)] == [64, 160, 64]
    # Qwen3-VL's answer hardly depends on it.
    assert old["tokens"] != right["tokens"] or family == "Qwen3VL"


def test_a_hit_in_the_cache_of_vllm_changes_no_answer(run, restored):
    assert each(run["on the GPU"], "tokens") == each(run["first"], "tokens")
    assert each(run["on the GPU"], "restored") == restored


def test_a_name_for_another_image_misses_and_one_for_the_same_image_hits(family, run):
    right, old, *new = run["named"]
    assert [one["tokens"] for one in new] == [right["tokens"]] * 3
    assert [one["restored"] for one in new] == [32, 128, 128]
    assert old["tokens"] != right["tokens"] or family == "Qwen3VL"  # It answers both alike.
