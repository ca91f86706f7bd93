# SPDX-License-Identifier: Apache-2.0
"""What cannot work is refused with one line that says what to do."""

from typing import Any

import pytest
import torch
import vllm.config
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.core import single_type_kv_cache_manager as managers

from lab.cache_groups import Layer, cache_config
from lab.releases import vllm_is_before
from umbp.connector.kv.kinds import sparse_groups
from umbp.connector.setup import load_async
from umbp.connector.start.support import (
    check_supported,
    frees_wait_for_steps,
    loads_may_arrive,
    recomputes_failed_loads,
    refuse_weight_updates,
    why_load_async,
)
from umbp.errors import ConfigError

from .group_bench import full, group_with, spec_of, state, window
from .namespace_bench import HAS_TWO_RUNNERS, RUNNER, ns

pytestmark = pytest.mark.oldest

PAGE = {"block_size": 16, "num_kv_heads": 1, "head_size": 8, "dtype": torch.float32}
FULL, WINDOW, STATE = (layer.group("l") for layer in (full(), window(32), state()))
LATENT = Layer(16, is_latent=True).group("l")


def state_without_caching() -> Any:
    if vllm_is_before(0, 35):
        return group_with(state(), spec_of(state(), mamba_cache_mode="none"))
    layer = managers.MambaManager.layer_config(spec_of(state()), enable_prefix_caching=False)
    return interface.KVCacheGroup.from_layers({"l": layer})


def cross_attention() -> Any:
    if vllm_is_before(0, 35):
        return group_with(full(), interface.CrossAttentionSpec(**PAGE))
    layer = managers.CrossAttentionManager.layer_config(spec_of(full()))
    return interface.KVCacheGroup.from_layers({"l": layer})


def engine(*groups: Any, **fields: Any) -> Any:
    vllm_config = ns(
        parallel_config=ns(
            pipeline_parallel_size=fields.get("pipeline", 1),
            decode_context_parallel_size=1,
            prefill_context_parallel_size=1,
            use_ubatching=fields.get("ubatching", False),
            data_parallel_size=fields.get("data", 1),
        ),
        cache_config=ns(enable_prefix_caching=fields.get("caching", True)),
        scheduler_config=ns(async_scheduling=fields.get("async_scheduling", False)),
        kv_transfer_config=ns(
            kv_connector="UMBPConnector",
            kv_load_failure_policy=fields.get("policy", "recompute"),
            is_kv_consumer=fields.get("is_consumer", True),
        ),
        speculative_config=fields.get("speculative"),
        max_concurrent_batches=fields.get("batches", 2),
        **RUNNER,
    )
    return vllm_config, cache_config(8, list(groups))


@pytest.mark.parametrize(
    "groups",
    [
        [FULL],
        [LATENT],
        [group_with(full(), spec_of(full()), spec_of(Layer(16, is_latent=True)))],
        [FULL, WINDOW],
        [STATE, STATE, FULL],
        [STATE],
        # Scratch space is left alone, whatever it is.
        [FULL, Layer(16, is_scratch=True).group("l")],
    ],
)
def test_supported_models(groups: list[Any]) -> None:
    check_supported(*engine(*groups))


@pytest.mark.parametrize(
    ("groups", "fields", "words"),
    [
        ([], {}, "no KV cache"),
        ([cross_attention()], {}, "cannot store: .*CrossAttention.*remove --kv-transfer-config"),
        ([FULL, state_without_caching()], {}, "mamba_cache_mode is none.*--mamba-cache-mode align"),
        ([FULL], {"caching": False}, "enable_prefix_caching is False.*--enable-prefix-caching"),
        ([FULL, WINDOW], {"caching": False}, "--enable-prefix-caching"),
    ],
)
def test_refusals_name_the_condition_and_the_flag(
    groups: list[Any], fields: dict[str, Any], words: str
) -> None:
    with pytest.raises(ConfigError, match=words) as refusal:
        check_supported(*engine(*groups, **fields))
    assert "\n" not in str(refusal.value)


@pytest.mark.skipif(not vllm_is_before(0, 35), reason="groups name their manager since 0.35")
def test_a_model_is_refused_by_the_classes_of_its_specs() -> None:
    chunked = interface.ChunkedLocalAttentionSpec(**PAGE, attention_chunk_size=32)
    # A subclass of full attention that drops blocks is no full attention.
    dropping = interface.RSWASpec(**PAGE, rswa_window=32)
    for specs in ([chunked], [dropping], [spec_of(full()), dropping]):
        with pytest.raises(ConfigError, match=f"of kind {type(specs[-1]).__name__} only"):
            check_supported(*engine(group_with(full(), *specs)))


@pytest.mark.skipif(vllm_is_before(0, 35), reason="groups name their manager since 0.35")
def test_a_model_is_accepted_if_vllm_can_look_its_blocks_up() -> None:
    class Moving(managers.FullAttentionManager):
        """Moves blocks, as that of Mamba does."""

        @property
        def has_positionally_stable_blocks(self) -> bool:
            return False

    page = interface.AttentionSpec(**PAGE)
    raw = interface.HiSparsePageSpec(block_size=16, page_size=64)
    on_host = (
        managers.HiSparseSourceManager if vllm_is_before(0, 36) else managers.HiSparseHostManager
    )

    def refusal(manager: Any, spec: Any = page, **params: Any) -> str:
        group = interface.KVCacheGroup.from_layers({"l": manager.layer_config(spec, **params)})
        group.host_resident = manager is on_host
        try:
            check_supported(*engine(group))
        except ConfigError as error:
            return str(error)
        return ""

    assert not refusal(managers.FullAttentionManager)
    assert not refusal(managers.RSWAManager, rswa_window=32)
    assert not refusal(managers.SlidingWindowManager, sliding_window=40)
    assert not refusal(managers.ChunkedLocalAttentionManager, attention_chunk_size=32)
    assert "CrossAttentionManager does not find" in refusal(managers.CrossAttentionManager)
    assert "Moving moves the blocks" in refusal(Moving)
    assert "how HiSparsePageSpec arranges" in refusal(managers.FullAttentionManager, raw)
    assert "HiSparse moves" in refusal(on_host)


def test_all_problems_are_named_at_once() -> None:
    with pytest.raises(ConfigError) as refusal:
        check_supported(*engine(cross_attention(), state_without_caching(), caching=False))
    words = (
        "CrossAttention",
        "mamba_cache_mode",
        "--enable-p",
    )
    for word in words:
        assert word in str(refusal.value)


def must_load_async(configs, words):
    """Checks a reason that ends with vLLM 0.35."""
    reason = why_load_async(*configs)
    return words in str(reason) if vllm_is_before(0, 36) else reason is None


def test_pipeline_stages_load_between_steps_behind_a_fence():
    staged = engine(FULL, pipeline=2)
    check_supported(*staged)
    assert must_load_async(staged, "pipeline stages")
    assert not loads_may_arrive(*staged)
    assert not frees_wait_for_steps(*staged)


def test_stages_are_refused_where_vllm_still_has_its_first_executor_for_ray(monkeypatch):
    import vllm.envs

    name = "VLLM_USE_RAY_V2_EXECUTOR_BACKEND"
    staged = engine(FULL, pipeline=2)
    staged[0].parallel_config.distributed_executor_backend = "ray"
    check_supported(*staged)
    monkeypatch.setenv(name, "0")
    if name in vllm.envs.environment_variables:
        with pytest.raises(ConfigError, match=f"{name} is 0.* set it to 1"):
            check_supported(*staged)
    else:
        check_supported(*staged)


def test_models_that_must_load_between_steps() -> None:
    assert why_load_async(*engine(FULL)) is None
    assert "several KV cache groups" in str(why_load_async(*engine(FULL, WINDOW)))
    assert must_load_async(engine(WINDOW), "sliding window")
    assert "recurrent state" in str(why_load_async(*engine(STATE)))


@pytest.mark.parametrize("is_second", [False, True] if HAS_TWO_RUNNERS else [True])
def test_the_second_model_runner_must_load_between_steps_on_a_gpu(is_second: bool) -> None:
    vllm_config, kv_cache_config = engine(FULL)
    vllm_config.device_config = ns(device_type="cuda")
    if HAS_TWO_RUNNERS:
        vllm_config.use_v2_model_runner = is_second
    assert (why_load_async(vllm_config, kv_cache_config) is not None) == (
        is_second and vllm_is_before(0, 36)
    )


def test_asynchronous_scheduling_must_load_between_steps() -> None:
    """vLLM takes the token of a step that was planned before a load within a step failed."""
    assert must_load_async(engine(FULL, async_scheduling=True), "--no-async-scheduling")


@pytest.mark.parametrize(
    ("groups", "fields", "may"),
    [
        ([FULL], {}, True),
        ([FULL, WINDOW], {"async_scheduling": True}, True),
        ([FULL, STATE], {}, False),
        ([group_with(state(), spec_of(state()), spec_of(state(), shapes=((2,),)))], {}, False),
        ([FULL], {"ubatching": True}, False),
        ([FULL], {"data": 2}, False),
    ],
)
def test_where_a_step_may_be_submitted_before_its_load_has_ended(
    groups: list[Any], fields: dict[str, Any], may: bool
) -> None:
    assert loads_may_arrive(*engine(*groups, **fields)) is may


@pytest.mark.parametrize(
    ("groups", "fields", "do"),
    [
        ([FULL], {}, True),
        ([LATENT], {}, True),
        ([FULL, WINDOW], {}, False),
        ([FULL], {"speculative": "a drafter"}, False),
        ([FULL], {"batches": 1}, False),
        ([FULL], {"is_consumer": False}, False),
    ],
)
def test_where_vllm_frees_blocks_only_after_the_steps_that_use_them(
    groups: list[Any], fields: dict[str, Any], do: bool
) -> None:
    assert frees_wait_for_steps(*engine(*groups, **fields)) is do


def test_option_load_async_is_overruled_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    hybrid = engine(FULL, STATE)
    assert load_async(True, *hybrid)
    assert not load_async(False, *engine(FULL))
    assert not caplog.records
    assert load_async(False, *hybrid)
    (record,) = caplog.records
    assert "load_async is false and is ignored" in record.getMessage()


def test_sparse_groups_are_those_whose_entries_a_unit_would_cut() -> None:
    compressed = Layer(16, is_latent=True, tokens_per_state=4).group("l")
    groups = engine(FULL, LATENT, WINDOW, STATE, compressed)[1]
    assert [sparse_groups(groups, unit) for unit in (2, 4, 6, 16)] == [{4}, set(), {4}, set()]


def test_an_engine_recomputes_unless_it_keeps_the_policy_of_its_multi_connector(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ours, several = engine(FULL, policy="fail")[0], engine(FULL, policy="recompute")[0]
    monkeypatch.setattr(vllm.config, "get_current_vllm_config_or_none", lambda: ours)
    assert recomputes_failed_loads(ours)
    monkeypatch.setattr(vllm.config, "get_current_vllm_config_or_none", lambda: several)
    assert recomputes_failed_loads(ours, keeps_policy=True)
    several.kv_transfer_config.kv_load_failure_policy = "fail"
    assert recomputes_failed_loads(ours)
    assert not recomputes_failed_loads(ours, keeps_policy=True)
    assert not caplog.records


def test_new_weights_in_a_running_engine_are_refused_with_a_shared_pool_only() -> None:
    config = ns(weight_transfer_config=ns(backend="nccl"))
    with pytest.raises(
        ConfigError, match=r"weight_transfer_config is set.*'standalone'"
    ) as refusal:
        refuse_weight_updates(config, "standalone", is_shared=True)
    assert "\n" not in str(refusal.value)
    refuse_weight_updates(config, "memory", is_shared=False)
    refuse_weight_updates(ns(weight_transfer_config=None), "standalone", is_shared=True)
