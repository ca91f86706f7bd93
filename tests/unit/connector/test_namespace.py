# SPDX-License-Identifier: Apache-2.0
"""Whatever changes the bytes of a block changes the namespace (cases of theme 8)."""

import copy
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from umbp.connector.identity.namespace import digest, manifest, weights_digest
from umbp.errors import ConfigError
from umbp.keys import NAMESPACE_BYTES

from .group_bench import config_of, full, group_with, spec_of, state, window
from .namespace_bench import HAS_TWO_RUNNERS, engine, ns, of

UNIT = Path(__file__).parent.parent


def with_group(layer: Any, count: int = 2, **fields: Any) -> Any:
    group = group_with(layer, *[spec_of(layer, **fields)] * count)
    return lambda v, k: setattr(k, "kv_cache_groups", [group])


CHANGES = {
    "model": lambda v, k: setattr(v.model_config, "model", "org/other"),
    "revision": lambda v, k: setattr(v.model_config, "revision", "v2"),
    "dtype": lambda v, k: setattr(v.model_config, "dtype", "float16"),
    "quantization": lambda v, k: setattr(v.model_config, "quantization", "fp8"),
    "online quantization": lambda v, k: setattr(v.model_config, "quantization_config", {"a": 1}),
    "rope": lambda v, k: v.model_config.hf_config.values.update(rope_theta=1e6),
    "nested rope": lambda v, k: v.model_config.hf_config.values.update(rope_scaling={"factor": 2}),
    "cache dtype": lambda v, k: setattr(v.cache_config, "cache_dtype", "fp8"),
    "hash": lambda v, k: setattr(v.cache_config, "prefix_caching_hash_algo", "xxhash"),
    "tensor parallel": lambda v, k: setattr(v.parallel_config, "tensor_parallel_size", 2),
    "context parallel": lambda v, k: setattr(v.parallel_config, "decode_context_parallel_size", 2),
    "layout": lambda v, k: setattr(k, "kv_cache_layout", "LBNHC"),
    "block size": with_group(full(32)),
    "heads": with_group(full(), num_kv_heads=4),
    "layers": with_group(full(), 3),
    "window": with_group(window(24)),
    "attention": lambda v, k: setattr(v.attention_config, "backend", "FLASHINFER"),
    "attention of a kind": lambda v, k: v.attention_config.backend_per_kind.update(mla="TRITON"),
    "drafter": lambda v, k: setattr(
        v,
        "speculative_config",
        ns(method="eagle", num_speculative_tokens=2, draft_model_config=None),
    ),
}
if HAS_TWO_RUNNERS:
    CHANGES["runner"] = lambda v, k: setattr(v, "use_v2_model_runner", True)


@pytest.mark.oldest
@pytest.mark.parametrize("change", CHANGES)
def test_each_change_gives_another_namespace(change: str) -> None:
    vllm_config, kv_cache_config = engine()
    before = of(vllm_config, kv_cache_config)
    CHANGES[change](vllm_config, kv_cache_config)
    assert of(vllm_config, kv_cache_config) != before


def test_a_group_that_is_made_anew_gives_the_same_namespace() -> None:
    vllm_config, kv_cache_config = engine()
    with_group(full())(vllm_config, kv_cache_config)
    assert of(vllm_config, kv_cache_config) == of(*engine())


def test_two_drafters_of_one_target_do_not_share() -> None:
    """Case 6.4."""
    vllm_config, kv_cache_config = engine()
    draft = copy.copy(vllm_config.model_config)
    vllm_config.speculative_config = ns(
        method="eagle", num_speculative_tokens=2, draft_model_config=draft
    )
    before = of(vllm_config, kv_cache_config)
    draft.model = "org/other-drafter"
    assert of(vllm_config, kv_cache_config) != before


def test_equal_engines_share() -> None:
    first, second = of(*engine()), of(*engine())
    assert first == second
    assert len(first) == NAMESPACE_BYTES


def test_what_only_differs_between_copies_of_a_model_does_not_count() -> None:
    vllm_config, kv_cache_config = engine()
    before = of(vllm_config, kv_cache_config)
    vllm_config.model_config.hf_config.values.update(
        transformers_version="6", _name_or_path="/elsewhere"
    )
    assert of(vllm_config, kv_cache_config) == before


@pytest.mark.parametrize("name", ["dtype", "torch_dtype"])
def test_scheduler_and_worker_agree_if_only_one_knows_the_checkpoints_dtype(name: str) -> None:
    scheduler, worker = engine(), engine()
    scheduler[0].model_config.hf_config.values[name] = "bfloat16"
    worker[0].model_config.hf_config.values[name] = "float32"
    assert of(*scheduler) == of(*worker)


SETS = """
from connector.namespace_bench import engine_config, ns
from umbp.connector import vllm_compat
from umbp.connector.identity import namespace

# vLLM need not be imported for this.
vllm_compat.release_text, vllm_compat.whole_groups = str, lambda _: []
vllm_config, kv_cache_config = engine_config(), ns(kv_cache_layout="LBHNC", kv_cache_groups=[])
names = {"attention", "mamba", "window", "linear", "moe"}
vllm_config.model_config.hf_config.values.update(kinds=names, nested=[{"of": frozenset(names)}])
vllm_config.model_config.quantization_config = {"ignore": names}
print(namespace.manifest(vllm_config, kv_cache_config, key_namespace="")["model"])
"""


@pytest.mark.slow
def test_processes_with_other_hash_seeds_agree() -> None:
    """Python orders a set of strings by hashes whose seed each process draws."""
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", SETS],
            env={**os.environ, "PYTHONHASHSEED": seed},
            cwd=UNIT,
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed in "123"
    ]
    printed = [process.communicate(timeout=300)[0] for process in processes]
    assert printed[0].startswith("{'name'")
    assert len(set(printed)) == 1


def test_an_object_that_has_no_text_of_its_own_is_refused() -> None:
    """Python would print its address, which differs in every process."""
    vllm_config, kv_cache_config = engine()
    vllm_config.model_config.hf_config.values.update(rope={"hook": object()})
    with pytest.raises(
        ConfigError, match=r"model\.config\.rope\.hook is of type object"
    ) as refusal:
        of(vllm_config, kv_cache_config)
    assert "\n" not in str(refusal.value)


def test_a_configuration_with_a_field_that_raises_when_read_is_taken() -> None:
    """Gemma 4 has such fields: they differ between layers."""

    @dataclass
    class Config:
        head_dim: int

        def __getattribute__(self, name: str) -> Any:
            if name == "head_dim":
                raise RuntimeError("differs between layers")
            return super().__getattribute__(name)

        def to_dict(self) -> dict[str, Any]:
            return {"layers": [{"head_dim": 64}, {"head_dim": 128}]}

    vllm_config, kv_cache_config = engine()
    before = of(vllm_config, kv_cache_config)
    vllm_config.model_config.hf_config = Config(64)
    assert of(vllm_config, kv_cache_config) != before


def test_groups_of_vllm_are_plain_values() -> None:
    vllm_config, kv_cache_config = engine()
    kv_cache_config.kv_cache_groups = config_of(full(), window(24), state()).kv_cache_groups
    groups = manifest(vllm_config, kv_cache_config, key_namespace="")["groups"]
    text = json.dumps(groups)
    assert "0x" not in text
    assert json.loads(text) == groups
    assert len({json.dumps(group) for group in groups}) == 3
    assert [group["specs"][0]["block_size"] for group in groups] == [16, 16, 16]


def test_users_own_word_counts() -> None:
    assert of(*engine(), key_namespace="a") != of(*engine(), key_namespace="b")


def test_hash_seed_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    before = of(*engine())
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    assert of(*engine()) != before


def test_shuffled_blocks_count(monkeypatch: pytest.MonkeyPatch) -> None:
    before = of(*engine())
    for value, differs in (("0", False), ("False", False), ("1", True), ("true", True)):
        monkeypatch.setenv("VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT", value)
        assert (of(*engine()) != before) == differs


def test_manifest_is_readable() -> None:
    read = manifest(*engine(), key_namespace="team-a")
    assert read["key_namespace"] == "team-a"
    assert read["model"]["name"] == "org/model"
    assert read["ranks"]["tensor"] == 1
    assert read["groups"][0]["specs"][0]["block_size"] == 16


def test_new_weights_under_one_path_count(tmp_path: Path) -> None:
    """Case 8.2: same path, same sizes, other content."""
    weights = tmp_path / "model.safetensors"
    weights.write_bytes(bytes(3_000_000))
    before = weights_digest(tmp_path)
    assert weights_digest(tmp_path) == before
    for offset in (0, 1_400_001, 2_999_999):
        changed = bytearray(3_000_000)
        changed[offset] = 1
        weights.write_bytes(changed)
        assert weights_digest(tmp_path) != before
    weights.write_bytes(bytes(3_000_001))
    assert weights_digest(tmp_path) != before


def test_other_files_beside_the_weights_do_not_count(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    before = weights_digest(tmp_path)
    (tmp_path / "README.md").write_text("hello")
    assert weights_digest(tmp_path) == before


def test_model_of_a_hub_has_no_local_weights() -> None:
    assert weights_digest(Path("org/model")) == ""


def test_ranks_that_share_their_objects_never_find_those_of_single_ranks() -> None:
    alone, shared = (
        digest(manifest(*engine(), key_namespace="", one_copy=one_copy))
        for one_copy in (False, True)
    )
    assert alone != shared
