# SPDX-License-Identifier: Apache-2.0
"""The doctor compares a disk with the rate at which the GPUs compute this model's KV."""

import json

import attrs
import pytest
from fake_host import NO_GPU, FakeHost

from umbp.cli.main import EXIT_USAGE, main
from umbp.cli.numbers import prefill_speed
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.doctor import disk, model_sizes
from umbp.doctor.host import Probed
from umbp.doctor.model import model
from umbp.doctor.paying_rate import paying_rate
from umbp.doctor.plan import read_plan
from umbp.model_config import active_parameters

MIB, GIB = 1 << 20, 1 << 30
HEADS = {"num_attention_heads": 32, "head_dim": 128}
QWEN3_8B = HEADS | {"num_hidden_layers": 36, "num_key_value_heads": 8}
QWEN3_8B |= {"hidden_size": 4096, "intermediate_size": 12288}
QWEN3_32B = QWEN3_8B | {"num_hidden_layers": 64, "num_attention_heads": 64}
QWEN3_32B |= {"hidden_size": 5120, "intermediate_size": 25600}
QWEN3_30B_A3B = HEADS | {"num_hidden_layers": 48, "num_key_value_heads": 4, "hidden_size": 2048}
QWEN3_30B_A3B |= {"num_experts_per_tok": 8, "moe_intermediate_size": 768}


@pytest.fixture
def plan(tmp_path):
    def plan(config, **how):
        (tmp_path / "config.json").write_text(json.dumps(config))
        options = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": "64MiB"}
        options["total_capacity_bytes"] = "64MiB"
        return read_plan(options, model=str(tmp_path) if config else "", **how)

    return plan


@pytest.fixture
def examine(monkeypatch):
    def examine(plan, rate, gpus=2):
        monkeypatch.setattr(disk, "_measure", lambda _: (rate, rate, True))
        monkeypatch.setattr(FakeHost, "free_bytes", lambda *_: GIB)
        return disk.disk(FakeHost(versions={}, torch=Probed(NO_GPU | {"devices": gpus})), plan)

    return examine


@pytest.mark.parametrize(
    ("config", "weights"), [(QWEN3_8B, 6.95e9), (QWEN3_32B, 31.2e9), (QWEN3_30B_A3B, 2.7e9)]
)
def test_the_active_weights_leave_out_embeddings_and_idle_experts(config, weights):
    assert active_parameters(config) == pytest.approx(weights, rel=0.01)


@pytest.mark.parametrize(
    ("config", "how", "rate", "level", "words"),
    [
        (QWEN3_8B, {}, 600 * MIB, "warn", "4.8 GiB/s (144 KiB for each of 35,000 tokens"),
        (QWEN3_8B, {}, 5 * GIB, "ok", "assuming an H200"),
        (QWEN3_32B, {}, 2 * GIB, "ok", "256 KiB for each of 7,900 tokens"),
        (QWEN3_32B, {"ranks": 2}, 2 * GIB, "warn", "16,000 tokens a second, assuming 2 H200s"),
        (QWEN3_32B, {"ranks": 2, "nodes": 2}, 2 * GIB, "ok", "GiB/s on each host"),
        ({}, {}, 600 * MIB, "warn", "assuming an 8B model on an H200"),
        ({"num_hidden_layers": 0}, {}, 5 * GIB, "ok", "assuming an 8B model on an H200"),
    ],
)
def test_the_rate_depends_on_the_model(plan, examine, config, how, rate, level, words):
    found = examine(plan(config, **how), rate)
    assert (found.level.value, words in found.what) == (level, True)
    assert ("saves little" in found.what) is (level == "warn")
    assert ("--prefill-tokens-per-second" in found.advice) is (level == "warn")


def test_the_users_speed_replaces_the_assumption(plan, examine):
    found = examine(attrs.evolve(plan(QWEN3_8B), prefill_tokens_per_s=4000), 600 * MIB)
    assert found.level.value == "ok"
    assert found.what.endswith("562.5 MiB/s (144 KiB for each of 4,000 tokens a second)")


def test_without_a_gpu_only_the_users_speed_judges_the_disk(plan, examine):
    found = examine(plan(QWEN3_8B), MIB, gpus=0)
    assert (found.level.value, "H200" in found.what) == ("ok", False)
    assert "--prefill-tokens-per-second" in found.what
    found = examine(attrs.evolve(plan(QWEN3_8B), prefill_tokens_per_s=100), MIB, gpus=0)
    assert "saves little" in found.what


def test_only_disk_restore_always_delays_the_first_token(plan, examine):
    always = attrs.evolve(plan(QWEN3_8B), raw={"disk_restore": "always"})
    assert "raises TTFT" in examine(always, 600 * MIB).what


def test_a_restore_also_reads_a_recurrent_state(plan):
    assert paying_rate(plan({}), PoolSizes(64 << 10, 128 * MIB)).token_bytes == 80 << 10


def test_two_checks_ask_for_the_size_once(plan, examine, monkeypatch):
    asked, one = [], plan(QWEN3_8B)
    monkeypatch.setattr(model_sizes, "_find", lambda *_: asked.append(1) or (PoolSizes(2048), []))
    model(FakeHost(versions={}), one)
    assert ("2 KiB for each of" in examine(one, GIB).what, asked) == (True, [1])


def test_a_wrong_speed_is_refused(capsys):
    assert main(["doctor", "--prefill-tokens-per-second", "0"]) == EXIT_USAGE
    assert "--prefill-tokens-per-second is 0" in capsys.readouterr().err


@pytest.mark.parametrize("typed", ["35000", "35,000/s", "35k/s"])
def test_the_speed_of_prefill_may_end_in_per_second(typed):
    assert prefill_speed(typed) == 35_000
