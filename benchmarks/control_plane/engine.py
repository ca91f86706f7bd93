# SPDX-License-Identifier: Apache-2.0
"""Runs vLLM's real scheduler without a model or a GPU, and times its calls to a connector."""

import dataclasses
import functools
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Protocol

import attrs
import torch
from vllm.config import KVTransferConfig
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheTensor
from vllm.v1.request import Request

from lab import builder
from lab.cache_groups import Layer, cache_config, project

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

    def open(self, engine: "Engine") -> None:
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


@functools.cache
def _model_config(tokens: int) -> Any:
    return builder.make_model(tokens, vocab_size=200_000, max_position_embeddings=TOKENS_MAX)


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
    whole = dataclasses.replace(cache_config(shape.block_count, groups), kv_cache_tensors=tensors)
    # As vLLM's planner does. Since 0.36, its connectors size their pools by the pipeline stages.
    return project(whole, [{name for group in groups for name in group.layer_names}])[0]


class Engine:
    """vLLM's scheduler, and both sides of a connector. A subclass starts them.

    Attributes:
        shape: Its size.
        vllm_config: vLLM's configuration.
        kv_cache_config: KV memory as a worker sees it.
        scheduler: vLLM's scheduler.
    """

    scheduler: Any

    def __init__(self, peer: Connector, shape: Shape, config: Any, worker_cache: Any) -> None:
        self.shape, self.vllm_config, self.kv_cache_config = shape, config, worker_cache
        self._peer = peer

    @property
    def connector(self) -> Any:
        """The scheduler's side of the connector."""
        return self.scheduler.connector

    def rank_config(self, rank: int) -> Any:
        """Returns vLLM's configuration as one worker sees it."""
        return builder.copy_config(self.vllm_config, rank)

    def kv_caches(self) -> dict[str, torch.Tensor]:
        """Makes KV memory for one worker."""
        return {
            name: torch.zeros((self.shape.block_count, tensor.block_stride), dtype=torch.uint8)
            for tensor in self.kv_cache_config.kv_cache_tensors
            for name in tensor.layers
        }

    def close(self) -> None:
        """Shuts everything down."""
        self._peer.close()
        self.scheduler.shutdown()


class PlaneEngine(Engine):
    """An engine of a given shape, with requests.

    Attributes:
        took_us: Microseconds of the calls to the connector, by method name.
        metadata: The connector's metadata of the last step, for the workers.
    """

    _serial = 0

    def __init__(self, peer: Connector, shape: Shape, timed_hooks: Sequence[str] = HOOKS) -> None:
        config, cache = _vllm_config(peer, shape), kv_cache_config_of(shape)
        self._hasher = builder.make_hasher(config, cache)
        super().__init__(peer, shape, config, cache)
        self.scheduler = builder.make_scheduler(config, cache)
        self.took_us: dict[str, list[float]] = defaultdict(list)
        self.metadata: Any = None
        for hook in timed_hooks:
            self._time(hook)
        peer.open(self)  # Simulated workers need the scheduler's side.

    def add(self, tokens: int, *, first_token: int | None = None, outputs: int = 2) -> Request:
        """Adds a request. Prompts with different first tokens share no block."""
        first = PlaneEngine._serial + 1 if first_token is None else first_token
        return self.add_prompt([first, *range(1, tokens)], outputs)

    def add_prompt(self, prompt: list[int], outputs: int = 2) -> Request:
        """Adds a request with these tokens."""
        PlaneEngine._serial += 1
        request_id = f"request-{PlaneEngine._serial:08d}"
        request = builder.make_request(request_id, prompt, outputs, self._hasher)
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
        report = builder.connector_output(answers, received, stats=stats)
        result = builder.fixed_output(self.scheduler, output, report, token=5)
        return self.scheduler.update_from_output(output, result)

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

    def _time(self, hook: str) -> None:
        inner = getattr(self.connector, hook)

        @functools.wraps(inner)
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


def _vllm_config(peer: Connector, shape: Shape) -> Any:
    enough_tokens = max(shape.tokens, 512 * shape.requests) + shape.requests
    config = builder.make_config(
        _model_config(shape.model_tokens),
        shape.block_tokens,
        transfer_config(peer, shape),
        ranks=shape.ranks,
        max_num_seqs=shape.requests,
        max_num_batched_tokens=shape.step_tokens or enough_tokens,
        **dict(shape.scheduling),
    )
    config.cache_config.num_gpu_blocks = shape.block_count
    return config
