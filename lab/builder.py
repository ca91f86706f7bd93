# SPDX-License-Identifier: Apache-2.0
"""Builds vLLM's configuration, scheduler, requests and results of steps, without a model or a GPU.

It imports nothing of umbp, because benchmarks also run it with an earlier release.
"""

import copy
import functools
import json
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from vllm import config as configs
from vllm.model_executor.models import ModelRegistry
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from lab.releases import supported_arguments


class UnrunForCausalLM(torch.nn.Module):
    """Has the methods by which vLLM recognizes a model that generates text."""

    def __init__(self, *, vllm_config: Any, prefix: str = "") -> None:
        super().__init__()

    def forward(self, input_ids: Any, positions: Any = None) -> Any:
        """Does nothing."""

    embed_input_ids = compute_logits = forward


def make_model(tokens: int, folder: Path | None = None, heads: int = 8, **fields: Any) -> Any:
    """Returns the ``ModelConfig`` of a model that never runs.

    Args:
        tokens: vLLM's ``max_model_len``.
        folder: Gets the model's ``config.json``. None: no file remains.
        heads: KV heads. By default, each of eight ranks has its own.
        fields: Further fields of that file.
    """
    # For one of its own models, vLLM would start a process to inspect the class.
    ModelRegistry.register_model(UnrunForCausalLM.__name__, UnrunForCausalLM)
    described = {
        "architectures": [UnrunForCausalLM.__name__],
        "model_type": "llama",
        "hidden_size": 8 * heads,
        "intermediate_size": 8,
        "num_hidden_layers": 1,
        "num_attention_heads": heads,
        "num_key_value_heads": heads,
        "vocab_size": 512,
        "max_position_embeddings": tokens,
    }
    with tempfile.TemporaryDirectory(prefix="umbp-lab-") as temporary:
        path = folder or Path(temporary)
        (path / "config.json").write_text(json.dumps(described | fields), encoding="utf-8")
        return configs.ModelConfig(
            model=str(path), skip_tokenizer_init=True, dtype="bfloat16", max_model_len=tokens
        )


def make_config(
    model: Any,
    block_tokens: int,
    transfer: Any = None,
    *,
    ranks: int = 1,
    pp_size: int = 1,
    **scheduling: Any,
) -> Any:
    """Returns a ``VllmConfig`` with prefix caching and chunked prefill.

    Args:
        model: Its ``ModelConfig``.
        block_tokens: Tokens in a block.
        transfer: Its ``KVTransferConfig``. None: there is no connector.
        ranks: Tensor-parallel workers of each pipeline stage.
        pp_size: Pipeline stages.
        scheduling: Fields of ``SchedulerConfig``. By default, scheduling is synchronous.
    """
    is_async = scheduling.setdefault("async_scheduling", False)
    config = configs.VllmConfig(
        model_config=model,
        cache_config=configs.CacheConfig(block_size=block_tokens, enable_prefix_caching=True),
        scheduler_config=configs.SchedulerConfig(
            max_model_len=model.max_model_len,
            enable_chunked_prefill=True,
            is_encoder_decoder=False,
            **scheduling,
        ),
        parallel_config=configs.ParallelConfig(
            tensor_parallel_size=ranks,
            pipeline_parallel_size=pp_size,
            distributed_executor_backend="mp" if ranks * pp_size > 1 else "uni",
        ),
        device_config=configs.DeviceConfig("cpu"),
        kv_transfer_config=transfer,
    )
    # vLLM turns it off on a CPU, but the scheduler itself works the same on any device.
    config.scheduler_config.async_scheduling = is_async
    return config


def copy_config(config: Any, rank: int = 0, **scheduling: Any) -> Any:
    """Returns a ``VllmConfig`` for a rank, with other fields of ``SchedulerConfig``.

    The copy has its own parts for the cache, the scheduler and the ranks, and shares the rest.
    That is far faster than ``make_config``.
    """
    config = copy.copy(config)
    for part in ("cache_config", "scheduler_config", "parallel_config"):
        setattr(config, part, copy.copy(getattr(config, part)))
    config.parallel_config.rank = rank
    for name, value in scheduling.items():
        setattr(config.scheduler_config, name, value)
    return config


def block_sizes(config: Any, cache: Any) -> tuple[int, int]:
    """Returns the tokens in a block of the scheduler, and the tokens that each block hash adds."""
    block_tokens, hash_tokens = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
    return block_tokens, hash_tokens


def make_scheduler(config: Any, cache: Any, kind: Any = None, *, has_stats: bool = False) -> Any:
    """Returns vLLM's scheduler, with the scheduler's side of its connector.

    Args:
        config: Its ``VllmConfig``.
        cache: Its ``KVCacheConfig``.
        kind: Its class. None: the one that vLLM would choose.
        has_stats: Whether it collects statistics.
    """
    block_tokens, hash_tokens = block_sizes(config, cache)
    return (kind or config.scheduler_config.get_scheduler_cls())(
        vllm_config=config,
        kv_cache_config=cache,
        structured_output_manager=StructuredOutputManager(config),
        block_size=block_tokens,
        hash_block_size=hash_tokens,
        # Renamed in vLLM 0.35.
        **supported_arguments(Scheduler, log_stats=has_stats, collect_stats=has_stats),
    )


def make_hasher(config: Any, cache: Any) -> Any:
    """Returns the function with which that scheduler's requests hash their blocks."""
    function = get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo)
    kv_cache_utils.init_none_hash(get_hash_fn_by_name("sha256"))  # With xxhash, it would be random.
    ahead = getattr(config, "num_hash_lookahead_tokens", 0)  # Since vLLM 0.35.
    more = {"num_hash_lookahead_tokens": ahead} if ahead else {}
    return kv_cache_utils.get_request_block_hasher(block_sizes(config, cache)[1], function, **more)


def make_request(  # noqa: PLR0913 - keyword-only
    request_id: str,
    prompt: Any,
    outputs: int,
    hasher: Callable[[Any], Any],
    *,
    sampling: Mapping[str, Any] | None = None,
    kind: Any = Request,
    **fields: Any,
) -> Any:
    """Returns a request that samples greedily, and ignores the end of a sequence.

    Args:
        request_id: Its id.
        prompt: Token ids. The request keeps this object.
        outputs: Its ``max_tokens``.
        hasher: Hashes its blocks.
        sampling: Further arguments of ``SamplingParams``.
        kind: vLLM's ``Request`` or a subclass.
        fields: Further arguments of that class.
    """
    given = {"max_tokens": outputs, "ignore_eos": True, "temperature": 0.0, **(sampling or {})}
    return kind(request_id, prompt, SamplingParams(**given), None, block_hasher=hasher, **fields)


def connector_output(
    answers: Sequence[Any], received: Iterable[str], failed: Iterable[str] = (), stats: Any = None
) -> Any:
    """Joins what the workers' sides of a connector report.

    Args:
        answers: Their messages for the scheduler's side.
        received: Requests whose load has ended.
        failed: Those of them whose load has failed.
        stats: Their combined statistics.
    """
    return KVConnectorOutput(
        kv_connector_worker_meta=functools.reduce(lambda a, b: a.aggregate(b), answers or [None]),
        finished_recving=set(received) or None,
        failed_recving=set(failed),
        kv_connector_stats=stats,
    )


def runner_output(ids: list[str], sampled: list[list[int]], report: Any) -> Any:
    """Returns the result of a step: each request's tokens, and a ``KVConnectorOutput`` or None."""
    indexes = {request_id: index for index, request_id in enumerate(ids)}
    return ModelRunnerOutput(
        req_ids=ids,
        sampled_token_ids=sampled,
        kv_connector_output=report,
        **supported_arguments(ModelRunnerOutput, req_id_to_index=indexes),  # Before vLLM 0.34.
    )


def fixed_output(scheduler: Any, step: Any, report: Any, token: int | None = None) -> Any:
    """Returns the result of the step that was planned last, with this token for all that sample.

    Without a token, no request gets one, and the step may be an earlier one.
    """
    ids, requests = list(step.num_scheduled_tokens), scheduler.requests
    sampled = [[] if token is None or requests[one].is_prefill_chunk else [token] for one in ids]
    return runner_output(ids, sampled, report)
