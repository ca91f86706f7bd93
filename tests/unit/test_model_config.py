# SPDX-License-Identifier: Apache-2.0
"""The size of a token, from the fields that published models have in their config.json."""

import pytest

from umbp.model_config import UnknownSize, config_path, token_bytes

QWEN = {"num_hidden_layers": 36, "num_key_value_heads": 8, "head_dim": 128}
FALCON = {
    "num_hidden_layers": 32,
    "num_attention_heads": 71,
    "hidden_size": 4544,
    "multi_query": True,
}
DEEPSEEK = {"num_hidden_layers": 61, "kv_lora_rank": 512, "qk_rope_head_dim": 64}
GEMMA = QWEN | {"layer_types": ["sliding_attention", "full_attention"] * 18, "global_head_dim": 256}


@pytest.mark.parametrize(
    ("config", "how", "size"),
    [
        (QWEN, {"kv_cache_dtype": "fp8"}, 72 << 10),
        (FALCON | {"num_kv_heads": 71}, {}, 8 << 10),
        (FALCON | {"new_decoder_architecture": True, "num_kv_heads": 8}, {}, 64 << 10),
        ({"num_layers": 28, "kv_channels": 128, "multi_query_group_num": 2}, {}, 28 << 10),
        (
            {"n_layers": 40, "n_heads": 48, "d_model": 6144, "attn_config": {"kv_n_heads": 8}},
            {},
            160 << 10,
        ),
        (QWEN, {"dtype": "float32"}, 288 << 10),
        (QWEN, {"ranks": 16, "context_ranks": 2}, 144 << 10),
        (QWEN | {"attn_type_list": [1] * 36}, {}, 144 << 10),
        (DEEPSEEK, {"ranks": 8, "context_ranks": 4, "keeps_one_copy": True}, 2 * 70_272),
        (GEMMA, {}, 216 << 10),
        (GEMMA | {"num_kv_shared_layers": 18}, {}, 108 << 10),
        (DEEPSEEK, {"ranks": 8, "keeps_one_copy": True}, 70_272),
        (DEEPSEEK, {"ranks": 8}, 562_176),
        (DEEPSEEK | {"index_head_dim": 128}, {}, 78_324),
    ],
)
def test_the_size_of_a_token(config, how, size):
    assert token_bytes(config, **{"ranks": 1, **how}) == size


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"num_hidden_layers": None}, "no num_hidden_layers"),
        ({"head_dim": "128"}, "head_dim is '128'"),
        ({"attn_type_list": [0, 1]}, "recurrent state"),
        ({"layer_types": ["new_attention"]}, "layers of the type new_attention"),
        ({"sparse_attention_config": {"sparse_index_dim": 128}}, "sparse_attention_config"),
        ({"layer_types": ["indexed_attention"] * 36, "index_head_dim": 128}, "an indexer"),
        ({"block_configs": [{}]}, "its layers differ"),
        ({"quantization_config": {"kv_cache_scheme": {"num_bits": 8}}}, "--kv-cache-dtype"),
    ],
)
def test_a_size_is_never_guessed(fields, cause):
    with pytest.raises(UnknownSize, match=cause):
        token_bytes(QWEN | fields, 1)


def test_a_model_is_found_by_its_folder_its_file_or_its_name(tmp_path, monkeypatch):
    cached = tmp_path / "models--lab--tiny"
    file = cached / "snapshots/abc/config.json"
    for path, text in ((file, "{}"), (cached / "refs/main", "abc")):
        path.parent.mkdir(parents=True)
        path.write_text(text)
    monkeypatch.setenv("HOME", str(cached))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    for given in (file, file.parent, "~/snapshots/abc", "lab/tiny"):
        assert config_path(given) == file
