# SPDX-License-Identifier: Apache-2.0
"""Runs vLLM's real scheduler without a model or a GPU, and times its calls to a connector."""

import copy
import functools
import json
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

import attrs
import torch
from vllm.config import (
    CacheConfig,
    DeviceConfig,
    KVTransferConfig,
    ModelConfig,
    ParallelConfig,
    SchedulerConfig,
    VllmConfig,
)
from vllm.model_executor.models import ModelRegistry
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheTensor
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from lab.cache_groups import Layer, project
from lab.sim.workers import runner_output

BLOCK_TOKENS = 16
WINDOW_TOKENS = 1024
TOKENS_MAX = 1 << 18
STEPS_MAX = 400
"""A generous limit: ten times as many steps as any measurement takes."""

MATCH = "get_num_new_matched_tokens"
ADMIT = "update_state_after_alloc"
PLAN = "build_connector_meta"
ANSWER = "update_connector_output"
FINISH = "request_finished_all_groups"
HOOKS = (MATCH, ADMIT, PLAN, ANSWER, FINISH)

_CONFIG = {
    "architectures": ["NeverRunForCausalLM"],
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 8,
    "num_key_value_heads": 8,
    "vocab_size": 200_000,
    "max_position_embeddings": TOKENS_MAX,
}


@attrs.frozen
class Shape:
    """The size of an engine.

    Attributes:
        groups: KV cache groups. The first has full attention, the others a sliding window.
        ranks: Tensor-parallel workers.
        tokens: Length of the longest prompt.
        requests: Requests that run at once.
        layers: Layers of each group.
        blocks: KV blocks. None: enough for two of the longest prompts.
        step_tokens: Limit for the tokens of a step. None: enough for the longest prompt.
        model_tokens: vLLM's ``max_model_len``.
        block_tokens: Tokens in a block.
        scheduling: Further fields of vLLM's ``SchedulerConfig``, each with its value.
    """

    groups: int = 1
    ranks: int = 1
    tokens: int = 8192
    requests: int = 8
    layers: int = 1
    blocks: int | None = None
    step_tokens: int | None = None
    model_tokens: int = TOKENS_MAX
    block_tokens: int = BLOCK_TOKENS
    scheduling: tuple[tuple[str, Any], ...] = ()

    @property
    def block_count(self) -> int:
        """Number of KV blocks."""
        return self.blocks or self.groups * 2 * (self.tokens // self.block_tokens) + 1024


class Connector(Protocol):
    """A connector to measure, with its workers, which may be simulated.

    Attributes:
        name: Its name in results.
        module: The module of its class.
        type_name: The name of its class. It is empty for vLLM alone.
        finds_any: Whether simulated lookups can find a prompt that was never stored.
    """

    name: str
    module: str
    type_name: str
    finds_any: bool

    def options(self, shape: Shape) -> dict[str, Any]:
        """Returns ``kv_connector_extra_config``."""

    def open(self, engine: "PlaneEngine") -> None:
        """Creates the workers."""

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        """Runs a step on all ranks, and waits for its transfers.

        Returns:
            The output of each rank, and the requests whose load has ended.
        """

    def expect(self, *, found: bool) -> None:
        """Sets whether simulated lookups find everything or nothing."""

    def close(self) -> None:
        """Releases all resources."""


class NeverRunForCausalLM(torch.nn.Module):
    """Has the methods by which vLLM recognizes a model that generates text."""

    def __init__(self, *, vllm_config: VllmConfig, prefix: str = "") -> None:
        super().__init__()

    def embed_input_ids(self, input_ids: torch.Tensor) -> torch.Tensor:
        """Does nothing."""
        return input_ids

    def forward(self, input_ids: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
        """Does nothing."""
        return input_ids

    def compute_logits(self, hidden_states: torch.Tensor) -> torch.Tensor:
        """Does nothing."""
        return hidden_states


@functools.cache
def _model_config(tokens: int) -> ModelConfig:
    # vLLM would inspect the model's class in another process.
    ModelRegistry.register_model("NeverRunForCausalLM", NeverRunForCausalLM)
    with tempfile.TemporaryDirectory(prefix="umbp-bench-") as folder:
        (Path(folder) / "config.json").write_text(json.dumps(_CONFIG), encoding="utf-8")
        return ModelConfig(
            model=folder, skip_tokenizer_init=True, dtype="bfloat16", max_model_len=tokens
        )


def _layers(shape: Shape) -> list[Layer]:
    window = Layer(shape.block_tokens, sliding_window=WINDOW_TOKENS)
    return [Layer(shape.block_tokens), *[window] * (shape.groups - 1)]


def kv_cache_config_of(shape: Shape) -> KVCacheConfig:
    """Returns vLLM's ``KVCacheConfig`` for an engine of this size."""
    groups, tensors = [], []
    for index, layer in enumerate(_layers(shape)):
        names = [f"group{index}.layer{number}" for number in range(shape.layers)]
        groups.append(layer.group(*names))
        tensors.append(
            KVCacheTensor(
                size=layer.page_bytes * shape.block_count * shape.layers,
                layers=names,
                layer_stride=layer.page_bytes * shape.block_count,
                block_stride=layer.page_bytes,
            )
        )
    whole = KVCacheConfig(
        num_blocks=shape.block_count, kv_cache_tensors=tensors, kv_cache_groups=groups
    )
    # As vLLM's planner does. Since 0.36, its connectors size their pools by the pipeline stages.
    return project(whole, [{name for group in groups for name in group.layer_names}])[0]


class PlaneEngine:
    """vLLM's scheduler with a connector and requests.

    Attributes:
        shape: Its size.
        vllm_config: vLLM's configuration.
        kv_cache_config: KV memory as vLLM sees it.
        scheduler: vLLM's scheduler.
        connector: The scheduler's side of the connector.
        took_us: Microseconds of the calls to the connector, by method name.
        metadata: The connector's metadata of the last step, for the workers.
    """

    _serial = 0

    def __init__(self, peer: Connector, shape: Shape, timed_hooks: Sequence[str] = HOOKS) -> None:
        self.shape = shape
        self.vllm_config = _vllm_config(peer, shape)
        self.kv_cache_config = kv_cache_config_of(shape)
        hash_function = get_hash_fn_by_name(self.vllm_config.cache_config.prefix_caching_hash_algo)
        init_none_hash(hash_function)
        self._hasher = get_request_block_hasher(shape.block_tokens, hash_function)
        self.scheduler: Any = Scheduler(
            vllm_config=self.vllm_config,
            kv_cache_config=self.kv_cache_config,
            structured_output_manager=StructuredOutputManager(self.vllm_config),
            block_size=shape.block_tokens,
            hash_block_size=shape.block_tokens,
        )
        self.connector: Any = self.scheduler.connector
        self.took_us: dict[str, list[float]] = defaultdict(list)
        self.metadata: Any = None
        self._peer = peer
        for hook in timed_hooks:
            self._time(hook)
        peer.open(self)

    def rank_config(self, rank: int) -> Any:
        """Returns vLLM's configuration as one worker sees it."""
        config = copy.copy(self.vllm_config)
        config.parallel_config = copy.copy(config.parallel_config)
        config.parallel_config.rank = rank
        return config

    def kv_caches(self) -> dict[str, torch.Tensor]:
        """Makes KV memory for one worker."""
        return {
            name: torch.zeros((self.shape.block_count, tensor.block_stride), dtype=torch.uint8)
            for tensor in self.kv_cache_config.kv_cache_tensors
            for name in tensor.layers
        }

    # ------------------------------------------------------------ requests and steps

    def add(self, tokens: int, *, first_token: int | None = None, outputs: int = 2) -> Request:
        """Adds a request. Prompts with different first tokens share no block."""
        first = PlaneEngine._serial + 1 if first_token is None else first_token
        return self.add_prompt([first, *range(1, tokens)], outputs)

    def add_prompt(self, prompt: list[int], outputs: int = 2) -> Request:
        """Adds a request with these tokens."""
        PlaneEngine._serial += 1
        request = Request(
            request_id=f"request-{PlaneEngine._serial:08d}",
            prompt_token_ids=prompt,
            sampling_params=SamplingParams(max_tokens=outputs, ignore_eos=True, temperature=0.0),
            pooling_params=None,
            block_hasher=self._hasher,
        )
        self.scheduler.add_request(request)
        return request

    def forget(self) -> None:
        """Empties vLLM's own prefix cache and ``took_us``."""
        if not self.scheduler.reset_prefix_cache():
            raise RuntimeError("blocks are still in use between two measurements")
        self.took_us.clear()

    def schedule(self) -> Any:
        """Plans a step. Returns vLLM's ``SchedulerOutput``."""
        output = self.scheduler.schedule()
        self.metadata = output.kv_connector_metadata
        return output

    def complete(
        self, output: Any, answers: Sequence[Any], received: Iterable[str], stats: Any = None
    ) -> Any:
        """Hands the results of a step to the scheduler.

        Args:
            output: vLLM's ``SchedulerOutput`` of the step.
            answers: The output of each rank.
            received: Requests whose load has ended.
            stats: The combined statistics of the workers.

        Returns:
            vLLM's ``EngineCoreOutputs`` by client.
        """
        joined = functools.reduce(lambda one, other: one.aggregate(other), answers or [None])
        ids = list(output.num_scheduled_tokens)
        requests = self.scheduler.requests
        return self.scheduler.update_from_output(
            output,
            runner_output(
                ids,
                [[] if requests[one].is_prefill_chunk else [5] for one in ids],
                KVConnectorOutput(
                    kv_connector_worker_meta=joined,
                    finished_recving=set(received) or None,
                    kv_connector_stats=stats,
                ),
            ),
        )

    def step(self) -> Any:
        """Plans a step and lets the workers run it. Returns vLLM's ``SchedulerOutput``."""
        output = self.schedule()
        self.complete(output, *self._peer.execute(self.metadata))
        return output

    def run(self) -> None:
        """Runs steps until all work has ended.

        Raises:
            RuntimeError: Work is left after ``STEPS_MAX`` steps.
        """
        for _ in range(STEPS_MAX):
            if not self.scheduler.has_requests():
                return
            self.step()
        raise RuntimeError(f"{self._peer.name} does not come to rest within {STEPS_MAX} steps")

    def close(self) -> None:
        """Shuts everything down."""
        self._peer.close()
        self.scheduler.shutdown()

    def _time(self, hook: str) -> None:
        inner = getattr(self.connector, hook)

        def timed(*arguments: Any) -> Any:
            # The clock counts only this thread's processor time: no other load, and no waiting.
            begin_s = time.thread_time()
            result = inner(*arguments)
            self.took_us[hook].append((time.thread_time() - begin_s) * 1e6)
            return result

        setattr(self.connector, hook, timed)


def transfer_config(peer: Connector, shape: Shape) -> KVTransferConfig | None:
    """Returns vLLM's ``KVTransferConfig``, or None for vLLM alone."""
    if not peer.type_name:
        return None
    return KVTransferConfig(
        kv_connector=peer.type_name,
        kv_connector_module_path=peer.module,
        kv_role="kv_both",
        kv_load_failure_policy="recompute",
        kv_connector_extra_config=peer.options(shape),
    )


def _vllm_config(peer: Connector, shape: Shape) -> VllmConfig:
    config = VllmConfig(
        model_config=_model_config(shape.model_tokens),
        cache_config=CacheConfig(block_size=shape.block_tokens, enable_prefix_caching=True),
        scheduler_config=SchedulerConfig(
            max_num_seqs=shape.requests,
            max_num_batched_tokens=shape.step_tokens
            or max(shape.tokens, 512 * shape.requests) + shape.requests,
            max_model_len=shape.model_tokens,
            enable_chunked_prefill=True,
            is_encoder_decoder=False,
            async_scheduling=False,
            **dict(shape.scheduling),
        ),
        parallel_config=ParallelConfig(
            tensor_parallel_size=shape.ranks,
            distributed_executor_backend="mp" if shape.ranks > 1 else "uni",
        ),
        device_config=DeviceConfig("cpu"),
        kv_transfer_config=transfer_config(peer, shape),
    )
    config.cache_config.num_gpu_blocks = shape.block_count
    return config
