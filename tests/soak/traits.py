# SPDX-License-Identifier: Apache-2.0
"""The features of an engine that every family of models must meet.

``undrawn.py`` has the reason for each option and setting that no trait draws.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs
from sim_families import has_only_windows

from lab.sim.options import EngineOptions, Sibling
from soak.models import cache_config_of, has_state, plan_of
from soak.scenario import Scenario, may_restore

REAL_POOL: Final = {
    "disk_capacity_bytes": 16 << 20,
    # In real time, a busy machine would miss short deadlines.
    "timeout_ms": 20_000,
    "lookup_timeout_ms": 5000,
    "has_lookup_timeout": True,
    "load_async": True,
}


@attrs.frozen(eq=False)
class Trait:
    """A way to set up an engine.

    Attributes:
        draws: The options of umbp and the settings of vLLM that it changes.
        fields: Of ``Scenario``, of ``EngineOptions``, or of its ``real_pool``. A value may be a
            function of the scenario. Some only keep other traits from hiding this one.
        share: How many scenarios of ``generator.draw`` get it afterwards.
        applies: Whether it means anything for a model.
    """

    name: str
    draws: list[str] = attrs.field(converter=str.split)
    fields: Mapping[str, Any]
    share: float = 0.0
    applies: Callable[[Scenario], object] = lambda _: True

    @property
    def needs_real_pool(self) -> bool:
        return "disk_capacity_bytes" in self.fields

    @property
    def hides_faults(self) -> bool:
        """No step of such an engine fails, and its resets may fail."""
        return "has_foreign_scheduler" in self.fields

    @property
    def may_restore(self) -> bool:
        return may_restore(with_fields(Scenario(), self.values(Scenario())).options)

    def values(self, scenario: Scenario) -> dict[str, Any]:
        return {name: one(scenario) if callable(one) else one for name, one in self.fields.items()}

    def is_in(self, scenario: Scenario) -> bool:
        return (
            bool(scenario.options.real_pool) == self.needs_real_pool
            and all(field_of(scenario, name) == one for name, one in self.values(scenario).items())
            and bool(self.applies(scenario))
        )


def field_of(scenario: Scenario, name: str) -> Any:
    owner = scenario if name in attrs.fields_dict(Scenario) else scenario.options
    return dict(scenario.options.real_pool).get(name, getattr(owner, name, None))


def with_fields(scenario: Scenario, values: Mapping[str, Any]) -> Scenario:
    own, options, pool = {}, {}, dict(scenario.options.real_pool)
    for name, value in values.items():
        is_option = name in attrs.fields_dict(EngineOptions)
        (own if name in attrs.fields_dict(Scenario) else options if is_option else pool)[name] = (
            value
        )
    changed = attrs.evolve(scenario.options, real_pool=tuple(pool.items()), **options)
    return attrs.evolve(scenario, options=changed, **own)


def tokens(simple: int, blocks: float) -> Callable[[Scenario], int]:
    """So many tokens for a simple model, and so many blocks for a real one."""
    return lambda one: (
        int(blocks * cache_config_of(one).cache_hit_alignment_tokens) if one.family else simple
    )


def _trait(name: str, draws: str = "", share: float = 0.0, **fields: Any) -> Trait:
    return Trait(name, draws, fields, share, fields.pop("applies", lambda _: True))


def _real(name: str, draws: str, share: float = 0.3, **fields: Any) -> Trait:
    return _trait(name, draws, share, **REAL_POOL, **fields)


_AHEAD: Final = "hash_lookahead_tokens"
_EVENTS: Final = {"has_kv_events": True}
_OVERLAP: Final = {"load_overlap": True, "load_async": True, "has_microbatches": False}
_OVERLAP.update(pp_size=1, hosts=1)
_COPIES: Final = {"ranks": 2, "head_copies": 2, "context_ranks": 1, "hosts": 1}
_ADAPTERS: Final = {"max_loras": 2, "adapters": 2}

TRAITS: Final = (
    # What vLLM and umbp report.
    _trait(
        "KV events",
        "kv_events_config enable_kv_cache_events",
        0.5,
        announced_max=Scenario().announced_max,
        **_EVENTS,
    ),
    _trait("KV events with whole hashes", "", 0.05, has_whole_hashes=True, **_EVENTS),
    _trait("KV events beyond their limit", "", 0.04, announced_max=12, **_EVENTS),
    _trait("spans", "otlp_traces_endpoint", 0.1, has_spans=True),
    _trait("metrics", "kv_cache_metrics kv_cache_metrics_sample", 0.15, has_metrics=True),
    _trait("a trace", "trace_bytes report_dir", 0.06, trace_bytes=1 << 18),
    _trait("a log of lookups", "explain_lookups", 0.06, explain_lookups=16),
    # umbp's options.
    _trait("sync loads", "load_async", load_async=False),
    _trait("overlap", "load_overlap", **_OVERLAP),
    _trait("lookup_async", "lookup_async", lookup_async=True),
    _trait("lookups within a step", lookup_async=False),
    _trait("no lookups", "enable_lookup", 0.02, enable_lookup=False),
    _trait(
        "no lookup_timeout_ms",
        "lookup_timeout_ms",
        0.2,
        has_lookup_timeout=False,
        lookup_timeout_ms=100,
    ),
    _trait("stored answers", "save_decode_cache", save_decode_cache=True),
    _trait("no stored answers", save_decode_cache=False),
    _trait("lazy_offload", "lazy_offload", lazy_offload=True),
    _trait("vLLM's order", "lost_prefix_wait_percent", 0.05, lost_prefix_wait_percent=0),
    _trait("long waits for lost prefixes", "", 0.3, lost_prefix_wait_percent=3000),
    _trait("a quarantine", "load_failure_quarantine_ms", load_failure_quarantine_ms=3000),
    _trait("few pins", "max_pinned_percent", max_pinned_percent=25),
    _trait(
        "failed loads end requests",
        "keep_load_failure_policy",
        0.15,
        keep_load_failure_policy=True,
        sibling=None,
    ),
    _trait("a namespace", "key_namespace", 0.1, key_namespace="tenant"),
    _trait("a large pool", "total_capacity_bytes", 0.1, total_capacity_bytes=1 << 30),
    _trait("eviction by age", "eviction_policy", 0.1, eviction_policy="lru"),
    _trait("copies of heads", dedup_tp_replicated_kv=True, **_COPIES),
    _trait("no dedup", "dedup_tp_replicated_kv", 0.5, dedup_tp_replicated_kv=False, **_COPIES),
    # Real pools.
    _real("a disk", "disk_path disk_capacity_bytes socket_dir timeout_ms", 0),
    _real("a disk and KV events", "", 0.5, **_EVENTS),
    _real(
        "a pool for each rank",
        "capacity_bytes",
        0,
        capacity_bytes=1 << 20,
        total_capacity_bytes=None,
    ),
    _real("disk_restore always", "disk_restore", disk_restore="always"),
    _real("disk_adopt", "disk_adopt", disk_adopt=True),
    _real("slow writes", "disk_write_bytes_per_s", disk_write_bytes_per_s=8 << 20),
    _real("two threads", "transfer_threads", transfer_threads=2),
    _real("a short queue", "queue_limit", queue_limit=4),
    _real("prefault", "prefault", prefault=True),
    # vLLM's scheduler.
    _trait(
        "asynchronous scheduling", "async_scheduling max_concurrent_batches", async_scheduling=True
    ),
    _trait("synchronous scheduling", async_scheduling=False),
    _trait("polling", transfer_polling=True, pp_size=1),
    _trait("priorities", "policy", has_priorities=True),
    _trait("chunks", "long_prefill_token_threshold", chunk_tokens=tokens(8, 1)),
    _trait("large steps", "max_num_batched_tokens", step_tokens=tokens(96, 8)),
    _trait("long requests", "max_model_len", max_tokens=tokens(128, 5)),
    _trait("few places", "max_num_seqs", max_requests=2),
    _trait(
        "spare limits", "max_num_scheduled_tokens max_num_active_seqs", 0.1, has_double_limits=True
    ),
    _trait("a watermark", "watermark", 0.1, watermark=0.1),
    _trait("xxhash", "prefix_caching_hash_algo", 0.1, hash_algorithm="xxhash"),
    _trait(
        "a match unit",
        "prefix_match_unit",
        match_unit=lambda one: 16 if one.family else 2,
        applies=has_state,
    ),
    _trait("no match unit", match_unit=None, applies=has_state),
    _trait("adapters", "lora_config max_loras", **_ADAPTERS),
    _trait(
        "tower adapters", "enable_tower_connector_lora", 0.03, has_tower_loras=True, **_ADAPTERS
    ),
    _trait(
        "a drafter",
        "speculative_config num_speculative_tokens",
        has_drafter=True,
        hash_lookahead_tokens=lambda one: (one.family and plan_of(one.family).get(_AHEAD)) or 1,
        applies=lambda one: one.family,
    ),
    _trait("hashes that look ahead", "num_hash_lookahead_tokens", hash_lookahead_tokens=1),
    _trait(
        "full graphs",
        "cudagraph_mode max_cudagraph_capture_size",
        0.08,
        full_graph_tokens=tokens(8, 1),
        **_OVERLAP,
    ),
    # Ranks and roles.
    _trait(
        "tensor parallelism",
        "tensor_parallel_size world_size rank",
        ranks=2,
    ),
    _trait("context parallelism", "decode_context_parallel_size", ranks=2, context_ranks=2),
    _trait("pipeline stages", "pipeline_parallel_size", pp_size=2),
    _trait("two hosts", ranks=2, hosts=2),
    _trait(
        "data parallelism",
        "data_parallel_size data_parallel_size_local data_parallel_index",
        0.1,
        data_parallel_size=2,
    ),
    _trait("microbatches", "use_ubatching", 0.04, has_microbatches=True),
    _trait("a producer", "kv_role is_kv_consumer", kv_role="kv_producer"),
    _trait("a consumer", "is_kv_producer", kv_role="kv_consumer"),
    _trait(
        "a second connector",
        "kv_connector kv_connector_extra_config kv_load_failure_policy",
        sibling=Sibling(load_percent=30),
    ),
    # A new trait comes last, so that each seed keeps its other traits.
    _trait("a foreign scheduler", "", 0.06, has_foreign_scheduler=True, has_fault_tolerance=False),
    _trait(
        "a foreign scheduler with fault tolerance",
        "enable_fault_tolerance",
        0.02,
        has_foreign_scheduler=True,
        has_fault_tolerance=True,
    ),
    _trait(
        "an interval of retention",
        "prefix_cache_retention_interval",
        0.25,
        retention_tokens=tokens(8, 2),
        applies=lambda one: has_only_windows(cache_config_of(one)),
    ),
    _trait("pruned videos", "multimodal_config uses_mrope", 0.08, prunes_videos=True),
    _trait("few keys in a step", "", 0.3, step_keys=48),
)
