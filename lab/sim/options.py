# SPDX-License-Identifier: Apache-2.0
"""The options of a simulated engine."""

import enum
from typing import Any, Final

import attrs

MAX_TOKENS: Final = 128
"""Default limit for a prompt and its answer together."""
_IF_SET: Final = (
    *("enable_lookup", "keep_load_failure_policy", "key_namespace", "total_capacity_bytes"),
    *("eviction_policy", "dedup_tp_replicated_kv", "report_dir", "explain_lookups", "trace_bytes"),
    "lost_prefix_wait_percent",
)
"""Options whose default in the simulator is that of umbp."""


class ModelKind(enum.Enum):
    """Which KV cache groups a model has."""

    DENSE = "dense"
    """One group of full attention."""
    HYBRID = "hybrid"
    """Recurrent state beside full attention; hits may end inside blocks."""
    WINDOW = "window"
    """A sliding window beside full attention."""
    LATENT = "latent"
    """Latent attention (MLA). All ranks hold the same KV, and the store keeps one copy of it."""
    SLIDING = "sliding"
    """One group with a sliding window, so that a block table shows only the end of a prefix."""


@attrs.frozen(kw_only=True)
class Sibling:
    """Options of a second connector beside umbp.

    Attributes:
        is_first: vLLM prefers its hits to umbp's.
        load_async: It loads between steps. Otherwise the model must have one KV cache group.
        load_percent: For how many requests it has KV.
        fail_percent: How many of its loads fail.
        failure_policy: vLLM's ``kv_load_failure_policy``, before umbp changes it.
        load_policy: The option of ``MultiConnector``, since vLLM 0.36.
    """

    is_first: bool = False
    load_async: bool = True
    load_percent: int = 50
    fail_percent: int = 50
    failure_policy: str = "recompute"
    load_policy: str | None = None


@attrs.frozen(kw_only=True)
class EngineOptions:
    """Options of an engine.

    Attributes:
        kind: KV cache groups.
        ranks: Tensor-parallel workers of each pipeline stage.
        context_ranks: How many of them share the tokens of an attention block.
        head_copies: How many of them hold each KV head, because the model has too few heads.
        pp_size: Pipeline stages.
        hosts: Each has an equal share of all ranks.
        async_scheduling: Plan the next step before the results of the last one arrive.
        num_blocks: KV blocks. A low number leads to preemptions.
        load_async: umbp's option.
        lookup_async: umbp's option.
        save_decode_cache: umbp's option.
        lazy_offload: umbp's option.
        lookup_timeout_ms: umbp's option.
        timeout_ms: umbp's option.
        stall_limit_ms: If set, ``timeout_ms`` stands for umbp's default, and this for the ten
            minutes that a copy may then take.
        load_failure_quarantine_ms: umbp's option.
        max_pinned_percent: umbp's option.
        serialize: Send metadata to the workers as bytes.
        max_tokens: Limit for a prompt and its answer together.
        step_tokens: Limit for the tokens of one step.
        max_requests: Limit for the requests of one step.
        transfer_polling: vLLM polls for transfers between steps, as 0.35 does without a pipeline.
        hash_lookahead_tokens: Tokens after a block that its hash covers, as with a drafter in 0.35.
        load_overlap: umbp's option.
        margin_tokens: Tokens below a sliding window that vLLM keeps for several MTP modules.
        has_draft_window: Only a drafter reads the window of ``ModelKind.WINDOW``, at the end of the
            request, as with DFlash since vLLM 0.35.
        sibling: A second connector, with which umbp runs in a ``MultiConnector``.
        real_pool: Names and values of further options. With any, the engine has real pools of the
            ``memory`` backend and runs in real time, without planned faults.
        has_priorities: vLLM's ``--scheduling-policy priority``.
        chunk_tokens: vLLM's ``--long-prefill-token-threshold``. 0: none.
        max_loras: How many LoRA adapters a step may use. 0: the engine takes no adapters.
        match_unit: vLLM's ``--prefix-match-unit``, for ``ModelKind.HYBRID``. None: not set.
        kv_role: vLLM's option. A ``kv_consumer`` only loads.
        checkpoint_tokens: For ``ModelKind.HYBRID`` since vLLM 0.36. As on a GPU, a step can also
            keep a state from a multiple of this many of its tokens. 0: only its last state.
        aligned_tokens: With checkpoints, a prompt's chunks end at multiples of this, as for batch
            invariance. 0: anywhere.
        enable_lookup: umbp's option.
        has_lookup_timeout: If false, ``lookup_timeout_ms`` is not set, and must be umbp's default.
        keep_load_failure_policy: umbp's option.
        key_namespace: umbp's option.
        total_capacity_bytes: umbp's option. A simulated pool still counts objects. None: not set.
        eviction_policy: umbp's option. A simulated pool evicts alike, but is never exclusive.
        dedup_tp_replicated_kv: umbp's option.
        report_dir: umbp's option.
        explain_lookups: umbp's option.
        trace_bytes: umbp's option.
        has_kv_events: vLLM makes KV events, and gives them to ``scheduler.kv_event_publisher``.
        has_spans: vLLM's ``--otlp-traces-endpoint``. The spans go to ``SimSite.spans``.
        has_metrics: vLLM collects statistics, also those of ``--kv-cache-metrics``.
        hash_algorithm: vLLM's ``--prefix-caching-hash-algo``.
        retention_tokens: vLLM's ``--prefix-cache-retention-interval``, if the model allows it.
        watermark: vLLM's option. It admits no request into this share of its blocks.
        has_double_limits: vLLM's limits for requests and tokens are twice as high, and
            ``--max-num-active-seqs`` and ``--max-num-scheduled-tokens`` limit a step.
        data_parallel_size: The engine is the last of so many. The others are not simulated.
        has_microbatches: vLLM's ``--enable-dbo``.
        full_graph_tokens: vLLM runs any step up to this size in a full graph. 0: only decoding.
        has_tower_loras: vLLM's ``--enable-tower-connector-lora``. No prompt has an image.
        has_foreign_scheduler: ``--scheduler-cls`` is a copy of vLLM's class, and no subclass.
        has_fault_tolerance: vLLM's ``--enable-fault-tolerance``. Only a foreign scheduler needs it
            for ``SimEngine.fail``, because umbp reads it for no other.
        prunes_videos: vLLM's ``--video-pruning-rate``, for a model with M-RoPE.
    """

    kind: ModelKind = ModelKind.DENSE
    ranks: int = 1
    context_ranks: int = 1
    head_copies: int = 1
    pp_size: int = 1
    hosts: int = 1
    async_scheduling: bool = False
    num_blocks: int = 24
    load_async: bool = True
    lookup_async: bool = False
    save_decode_cache: bool = False
    lazy_offload: bool = False
    lookup_timeout_ms: int = 50
    timeout_ms: int = 400
    stall_limit_ms: int | None = None
    load_failure_quarantine_ms: int = 0
    max_pinned_percent: int = 50
    serialize: bool = False
    max_tokens: int = MAX_TOKENS
    step_tokens: int = 24
    max_requests: int = 8
    transfer_polling: bool = False
    hash_lookahead_tokens: int = 0
    load_overlap: bool = False
    margin_tokens: int = 0
    has_draft_window: bool = False
    sibling: Sibling | None = None
    real_pool: tuple[tuple[str, str | int], ...] = ()
    has_priorities: bool = False
    chunk_tokens: int = 0
    max_loras: int = 0
    match_unit: int | None = 2
    kv_role: str = "kv_both"
    checkpoint_tokens: int = 0
    aligned_tokens: int = 0
    enable_lookup: bool = True
    has_lookup_timeout: bool = True
    keep_load_failure_policy: bool = False
    key_namespace: str = ""
    total_capacity_bytes: int | None = None
    eviction_policy: str = "prefix"
    dedup_tp_replicated_kv: bool = True
    report_dir: str = ""
    explain_lookups: int = 0
    trace_bytes: int = 0
    has_kv_events: bool = False
    has_spans: bool = False
    has_metrics: bool = False
    hash_algorithm: str = "sha256"
    retention_tokens: int | None = 0
    watermark: float = 0.0
    has_double_limits: bool = False
    data_parallel_size: int = 1
    has_microbatches: bool = False
    full_graph_tokens: int = 0
    has_tower_loras: bool = False
    has_foreign_scheduler: bool = False
    has_fault_tolerance: bool = False
    prunes_videos: bool = False
    lost_prefix_wait_percent: int = 150

    @property
    def rank_count(self) -> int:
        """The workers of all pipeline stages."""
        return self.ranks * self.pp_size

    def extra_config(self) -> dict[str, Any]:
        """Returns ``kv_connector_extra_config``."""
        return {
            "backend": "memory",
            "load_async": self.load_async,
            "load_overlap": self.load_overlap,
            "lookup_async": self.lookup_async,
            "save_decode_cache": self.save_decode_cache,
            "lazy_offload": self.lazy_offload,
            **({"lookup_timeout_ms": self.lookup_timeout_ms} if self.has_lookup_timeout else {}),
            "timeout_ms": self.timeout_ms,
            "load_failure_quarantine_ms": self.load_failure_quarantine_ms,
            "max_pinned_percent": self.max_pinned_percent,
            **{name: getattr(self, name) for name in _IF_SET if self._is_set(name)},
            **dict(self.real_pool),
        }

    def _is_set(self, name: str) -> bool:
        return bool(getattr(self, name) != attrs.fields_dict(EngineOptions)[name].default)
