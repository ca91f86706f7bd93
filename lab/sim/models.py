# SPDX-License-Identifier: Apache-2.0
"""Simulated models. They have vLLM's configuration and KV cache groups, but no weights."""

import copy
import functools
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs
from vllm.config import (
    CUDAGraphMode,
    KVEventsConfig,
    KVTransferConfig,
    ModelConfig,
    MultiModalConfig,
)
from vllm.config.lora import LoRAConfig

from lab.builder import block_sizes, copy_config, make_config, make_hasher, make_model
from lab.cache_groups import Layer, cache_config, project, scheduler_config
from lab.releases import align_recurrent_state
from lab.sim.options import MAX_TOKENS as MAX_TOKENS
from lab.sim.options import EngineOptions as EngineOptions
from lab.sim.options import ModelKind as ModelKind
from lab.sim.options import Sibling as Sibling
from lab.sim.ranks import SimRank, place_ranks
from umbp.connector.vllm_compat.dry_run import PlannedPPRank

_LLAMA: Final[dict[str, Any]] = {
    "architectures": ["LlamaForCausalLM"],
    "num_hidden_layers": 4,
    "head_dim": 16,
    "max_position_embeddings": 1 << 20,
}


@attrs.frozen(eq=False)
class SimGroup:
    """How the forward pass uses the blocks of one KV cache group.

    Attributes:
        block_tokens: Tokens in a block.
        is_state: A block holds only the recurrent state after its last token.
        window_tokens: How many tokens a token reads, counting itself; None: all before it.
        chunk_tokens: Size of the chunks that attention is limited to; None: no limit.
        is_scratch: Requests never share its blocks.
        checkpoint: Takes the first token and the end of a step. Returns a position in between at
            which the step also keeps the state, and the index of the block for it. Position 0 means
            that there is none. Since vLLM 0.36, the scheduler says that: ``Work.checkpoints``.
        margin_tokens: A drafter also reads this many tokens below the window, if they have blocks.
        is_draft: Only a step that samples reads the window, and only below its end.
    """

    block_tokens: int
    is_state: bool
    window_tokens: int | None
    chunk_tokens: int | None = None
    is_scratch: bool = False
    checkpoint: Callable[[int, int], tuple[int, int]] | None = None
    margin_tokens: int = 0
    is_draft: bool = False

    @property
    def is_full(self) -> bool:
        """Whether a token reads the blocks of all tokens before it."""
        return not (self.is_state or self.is_scratch or self.window_tokens or self.chunk_tokens)

    def first_read(self, begin: int) -> int:
        """Returns the first token that a step reads if it computes tokens from ``begin`` on."""
        if self.window_tokens is not None:
            return max(0, begin - self.window_tokens + 1)
        return begin - begin % self.chunk_tokens if self.chunk_tokens is not None else 0


@attrs.frozen(eq=False)
class SimModel:
    """What vLLM must know about a model. Many engines share one.

    Attributes:
        options: The options that it was built from.
        vllm_config: vLLM's ``VllmConfig``.
        rank_configs: The ``VllmConfig`` of each worker.
        kv_cache_config: The scheduler's ``KVCacheConfig``.
        groups: The groups, for the forward pass.
        block_tokens: Tokens in a block of vLLM's scheduler.
        hash_tokens: Tokens that each block hash adds.
        hasher: Hashes the blocks of a request.
        prompt_unit: Scenarios draw prompts that end near multiples of this many tokens.
        prompt_tokens: Length of the longest prompt that a scenario draws.
        notes: Results that its engines compute once and share.
        ranks: What each worker holds.
    """

    options: EngineOptions
    vllm_config: Any
    rank_configs: tuple[Any, ...]
    kv_cache_config: Any
    groups: tuple[SimGroup, ...]
    block_tokens: int
    hash_tokens: int
    hasher: Any
    prompt_unit: int
    prompt_tokens: int = 44
    notes: dict[str, Any] = attrs.field(factory=dict)
    ranks: tuple[SimRank, ...] = attrs.field(kw_only=True)


@functools.lru_cache(maxsize=4096)
def sim_model(options: EngineOptions) -> SimModel:
    """Builds a model, or returns the one that was built from equal options."""
    vllm_config, rank_configs = vllm_configs(options)
    layers = _layers(options)
    for config in (vllm_config, *rank_configs):
        config.cache_config.num_gpu_blocks = options.num_blocks
        if options.hash_lookahead_tokens:
            config.num_hash_lookahead_tokens = options.hash_lookahead_tokens
        if options.kind is ModelKind.WINDOW:
            config.cache_config.prefix_cache_retention_interval = options.retention_tokens
        if options.kind is ModelKind.HYBRID:
            align_recurrent_state(config.cache_config)
            config.cache_config.prefix_match_unit = options.match_unit
    pipeline = _pipeline(options, layers, vllm_config)
    kv_cache_config = scheduler_config(pipeline[0].kv_cache_config)
    block_tokens, hash_tokens = block_sizes(vllm_config, kv_cache_config)
    return SimModel(
        options,
        vllm_config,
        rank_configs,
        kv_cache_config,
        tuple(
            SimGroup(
                layer.block_size * (1 if layer.is_state else options.context_ranks),
                layer.is_state,
                layer.sliding_window,
                margin_tokens=layer.margin_tokens,
                is_draft=layer.is_draft,
            )
            for layer in layers
        ),
        block_tokens,
        hash_tokens,
        make_hasher(vllm_config, kv_cache_config),
        prompt_unit=hash_tokens,
        ranks=place_ranks(options, pipeline),
    )


def _pipeline(
    options: EngineOptions, layers: Sequence[Layer], vllm_config: Any
) -> list[PlannedPPRank]:
    """Spreads layers unevenly. Pipeline stage 1 has two of each group, the others one in all."""
    indexes = range(len(layers))
    layers_of = [{f"layer{index}": index for index in indexes}]
    if options.pp_size > 1:
        second = layers_of[0] | {f"twin{index}": index for index in indexes}
        later = ({f"late{pp_rank}": indexes[-1]} for pp_rank in range(2, options.pp_size))
        # vLLM 0.35 treats a model as a hybrid only if its first rank has recurrent state.
        layers_of = [{"early": 0}, second, *later]
    groups = [
        layer.group(*(name for names in layers_of for name in names if names[name] == index))
        for index, layer in enumerate(layers)
    ]
    has_heads = [not (layer.is_state or layer.is_latent) for layer in layers]
    return [
        PlannedPPRank(
            config, {name: options.head_copies for name in names if has_heads[names[name]]}
        )
        for config, names in zip(
            project(cache_config(options.num_blocks, groups, vllm_config), layers_of),
            layers_of,
            strict=True,
        )
    ]


_DENSE_BLOCK: Final = 4
_HYBRID_BLOCK: Final = 8
_WINDOW_TOKENS: Final = 10


def _layers(options: EngineOptions) -> list[Layer]:
    kind, margin_tokens = options.kind, options.margin_tokens
    if kind in (ModelKind.DENSE, ModelKind.LATENT):
        return [Layer(_DENSE_BLOCK, is_latent=kind is ModelKind.LATENT)]
    if kind is ModelKind.SLIDING:
        return [Layer(_DENSE_BLOCK, sliding_window=_WINDOW_TOKENS)]
    if kind is ModelKind.WINDOW:
        window = Layer(_DENSE_BLOCK, sliding_window=_WINDOW_TOKENS, margin_tokens=margin_tokens)
        return [attrs.evolve(window, is_draft=options.has_draft_window), Layer(_DENSE_BLOCK)]
    state = Layer(
        _HYBRID_BLOCK,
        is_state=True,
        checkpoint_tokens=options.checkpoint_tokens,
        aligned_tokens=options.aligned_tokens,
    )
    return [state, state, Layer(_HYBRID_BLOCK)]


def vllm_configs(options: EngineOptions) -> tuple[Any, tuple[Any, ...]]:
    """Returns the scheduler's ``VllmConfig``, and that of each worker."""
    limits = (options.max_tokens, options.step_tokens, options.max_requests)
    scheduler, worker = _base_configs(
        options.kind is ModelKind.HYBRID,
        options.ranks,
        options.pp_size,
        options.async_scheduling,
        limits,
    )
    transfer = _transfer_config(options)
    configs = []
    for rank, base in [(0, scheduler), *enumerate([worker] * options.rank_count)]:
        config = copy_config(
            base,
            rank,
            policy="priority" if options.has_priorities else "fcfs",
            long_prefill_token_threshold=options.chunk_tokens,
        )
        config.kv_transfer_config = copy.deepcopy(transfer)
        _set_afterwards(config, options)
        configs.append(config)
    return configs[0], tuple(configs[1:])


def _set_afterwards(config: Any, options: EngineOptions) -> None:
    """vLLM's own checks allow some of these settings only with certain devices or kernels."""
    parallel, steps = config.parallel_config, config.scheduler_config
    parallel.decode_context_parallel_size = options.context_ranks
    parallel.enable_dbo = options.has_microbatches
    parallel.enable_fault_tolerance = options.has_fault_tolerance
    if (engines := options.data_parallel_size) > 1:
        parallel.data_parallel_size = parallel.data_parallel_size_local = engines
        parallel.data_parallel_index = engines - 1
    steps.watermark = options.watermark
    if options.has_double_limits:
        steps.max_num_active_seqs, steps.max_num_seqs = (n * options.max_requests for n in (1, 2))
        steps.max_num_scheduled_tokens = options.step_tokens
        steps.max_num_batched_tokens = 2 * options.step_tokens
    config.cache_config.prefix_caching_hash_algo = options.hash_algorithm
    if options.max_loras:
        config.lora_config = LoRAConfig(
            max_loras=options.max_loras, enable_tower_connector_lora=options.has_tower_loras
        )
    if options.has_kv_events:
        config.kv_events_config = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
    if options.has_spans or options.has_metrics:
        observed = config.observability_config = copy.copy(config.observability_config)
        observed.otlp_traces_endpoint = "simulated" if options.has_spans else None
        observed.kv_cache_metrics, observed.kv_cache_metrics_sample = options.has_metrics, 1.0
    if options.full_graph_tokens:
        graphs = config.compilation_config = copy.copy(config.compilation_config)
        graphs.cudagraph_mode = CUDAGraphMode.FULL
        graphs.max_cudagraph_capture_size = options.full_graph_tokens
    if options.prunes_videos:
        model = config.model_config = copy.copy(config.model_config)
        model.__class__ = _WithoutEncoder
        model.multimodal_config = MultiModalConfig(video_pruning_rate=0.5)


class _WithoutEncoder(ModelConfig):
    """A model with M-RoPE, for which vLLM's scheduler looks for no processor of videos."""

    uses_mrope = True
    is_multimodal_model = False


def _transfer_config(options: EngineOptions) -> Any:
    ours = {
        "kv_connector": "SiteConnector" if options.real_pool else "SimStoreConnector",
        "kv_connector_module_path": "lab.sim.connector",
        "kv_role": options.kv_role,
        "kv_connector_extra_config": options.extra_config(),
    }
    if options.sibling is None:
        return KVTransferConfig(**ours)
    other = {
        "kv_connector": "SiblingConnector",
        "kv_connector_module_path": "lab.sim.sibling",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"canonical_kv": True},
    }
    connectors = [other, ours] if options.sibling.is_first else [ours, other]
    policy = options.sibling.load_policy
    return KVTransferConfig(
        kv_connector="MultiConnector",
        kv_role="kv_both",
        kv_load_failure_policy=options.sibling.failure_policy,
        kv_connector_extra_config={"connectors": connectors}
        | ({"load_policy": policy} if policy else {}),
    )


@functools.cache
def _base_configs(
    is_hybrid: bool, ranks: int, pp_size: int, async_scheduling: bool, limits: tuple[int, int, int]
) -> tuple[Any, Any]:
    """Returns the configurations of the scheduler and of a worker. They share no object."""
    max_tokens, step_tokens, max_requests = limits
    config = make_config(
        _model_config(max_tokens),
        _HYBRID_BLOCK if is_hybrid else _DENSE_BLOCK,
        ranks=ranks,
        pp_size=pp_size,
        max_num_seqs=max_requests,
        max_num_batched_tokens=step_tokens,
        async_scheduling=async_scheduling,
    )
    worker = copy.deepcopy(config)
    # Many models edit their configuration while vLLM builds them, which only the workers see.
    worker.model_config.hf_config.partial_rotary_factor = 1.0
    return config, worker


@functools.cache
def _model_config(max_tokens: int) -> Any:
    return make_model(max_tokens, **_LLAMA)
