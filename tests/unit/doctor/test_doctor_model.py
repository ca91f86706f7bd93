# SPDX-License-Identifier: Apache-2.0
"""umbp doctor --model: whether umbp supports a model, and how much of its KV fits."""

import json
from pathlib import Path
from typing import Any

import pytest
from doctor_findings import assert_found, found
from fake_host import FakeHost, healthy_host

from umbp.doctor.model_sizes import model_sizes
from umbp.doctor.plan import read_plan
from umbp.model_config import UnknownSize


@pytest.fixture
def host(tmp_path: Path) -> FakeHost:
    return healthy_host(tmp_path / "root")


QWEN3_8B = {
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "hidden_size": 4096,
}
GPT2 = {"n_layer": 12, "n_head": 12, "n_embd": 768}
MLA = {"num_hidden_layers": 27, "kv_lora_rank": 512, "qk_rope_head_dim": 64}
GEMMA3_27B = QWEN3_8B | {"num_hidden_layers": 62, "num_key_value_heads": 16, "sliding_window": 1024}
WINDOWS = (
    "82.4 KiB of KV for each token and 416 MiB for the windows of each prompt: "
    "the pool holds 31,184 tokens in prompts of 8,192"
)
ONLY_WINDOWS = "15.5 KiB of KV for each token and 496 MiB for the windows"


@pytest.mark.parametrize(
    ("config", "ranks", "level", "word"),
    [
        (QWEN3_8B, 1, "ok", "144 KiB of KV for each token: the pool holds 29,127 tokens"),
        (QWEN3_8B, 8, "ok", "144 KiB"),
        (QWEN3_8B, 16, "ok", "144 KiB"),
        ({"text_config": QWEN3_8B}, 1, "ok", "144 KiB"),
        (QWEN3_8B, 3, "fail", "32 attention heads cannot be split over 3 ranks"),
        (GEMMA3_27B | {"sliding_window_pattern": 6}, 1, "ok", WINDOWS),
        (GEMMA3_27B | {"layer_types": ["sliding_attention"] * 62}, 1, "ok", ONLY_WINDOWS),
        (GEMMA3_27B | {"model_type": "phi3"}, 1, "warn", ONLY_WINDOWS),
        (
            GEMMA3_27B | {"model_type": "phi3", "max_position_embeddings": 1024},
            1,
            "warn",
            "496 KiB",
        ),
        (GPT2, 1, "ok", "36 KiB"),
        (MLA, 2, "ok", "30.3 KiB"),
        (QWEN3_8B | {"layer_types": ["linear_attention", "full_attention"]}, 1, "ok", "its state"),
        (QWEN3_8B | {"mamba_d_state": 16}, 1, "ok", "its state"),
        (QWEN3_8B | {"layer_types": ["chunked_attention"]}, 1, "fail", "chunked local attention"),
        (QWEN3_8B | {"is_encoder_decoder": True}, 1, "fail", "cross attention"),
        (QWEN3_8B | {"compress_ratios": [4]}, 1, "fail", "DeepSeek-V4"),
        ({"model_type": "new"}, 1, "warn", "does not say how large its KV is"),
        ([], 1, "warn", "is not a JSON object"),
    ],
)
def test_a_model_is_judged_by_its_configuration(
    host: FakeHost, tmp_path: Path, config: Any, ranks: int, level: str, word: str
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config))
    sized = {"total_capacity_bytes": "4GiB"}
    assert_found(found("model", host, sized, ranks=ranks, model=str(tmp_path)), level, word)


def test_repeated_heads_count_for_each_rank_that_keeps_its_own(host, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(QWEN3_8B))
    options = {"dedup_tp_replicated_kv": False}
    assert_found(found("model", host, options, ranks=16, model=str(tmp_path)), "ok", "288 KiB")


@pytest.mark.parametrize(
    ("fields", "word"),
    [({"layer_types": ["chunked_attention"]}, "144 KiB"), ({"compress_ratios": [4]}, "its state")],
)
def test_models_that_need_a_newer_vllm(
    host: FakeHost, tmp_path: Path, fields: dict[str, Any], word: str
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(QWEN3_8B | fields))
    assert_found(found("model", host, model=str(tmp_path)), "fail", "before vLLM 0.35")
    host.versions = {"vllm": "0.35.0"}
    assert_found(found("model", host, model=str(tmp_path)), "ok", word)


def test_a_server_keeps_one_copy_of_an_mla_model_for_all_ranks(
    host: FakeHost, tmp_path: Path
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(MLA))
    server = {"backend": "standalone", "auto_start": True, "capacity_bytes": "1GiB"}
    for options, size in (
        (server, "30.3 KiB"),
        (server | {"dedup_tp_replicated_kv": False}, "121.5 KiB"),
    ):
        assert_found(found("model", host, options, ranks=4, model=str(tmp_path)), "ok", size)


def test_a_pool_that_holds_no_block_of_the_model_is_found(host: FakeHost, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(QWEN3_8B))
    outcome = found("model", host, {"capacity_bytes": "2MiB"}, model=str(tmp_path))
    assert_found(outcome, "fail", "a block of 16 tokens needs 2.2 MiB, and the pool has 2 MiB")


@pytest.mark.parametrize(
    ("model", "advice"),
    [
        ("nobody/Model-8B", "hf download nobody/Model-8B config.json"),
        ("missing/config.json", "hf download NAME config.json"),
        ("/no/such/folder", "hf download NAME config.json"),
        ("empty", "hf download NAME config.json"),
        ("broken", ""),
    ],
)
def test_only_a_missing_model_has_the_advice_to_download_it(
    host: FakeHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: str, advice: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("empty").mkdir()
    Path("broken").mkdir()
    Path("broken/config.json").write_text("{")
    with pytest.raises(UnknownSize) as caught:
        model_sizes(host, read_plan({}, model=model))
    _, command, arguments = str(caught.value).partition("hf download")
    assert command + arguments == advice


def test_the_name_of_a_model_asks_for_its_folder(host: FakeHost) -> None:
    outcome = found("model", host, model="Qwen/Qwen3-8B")
    assert_found(outcome, "warn", "Qwen/Qwen3-8B/config.json: No such file", "hf download")
