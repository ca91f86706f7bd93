# SPDX-License-Identifier: Apache-2.0
"""Builds the model of a scenario, and knows which set-ups cannot run."""

import functools
import hashlib
import importlib.metadata
import os
import pickle
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

import attrs
import families
from sim_families import family_model

from lab.cache_groups import project
from lab.releases import hybrid_may_run_ahead, vllm_is_before
from lab.sim.models import EngineOptions, ModelKind, SimModel, sim_model, vllm_configs
from soak.scenario import ROOMY, Scenario
from umbp.connector.vllm_compat import blocks_of_longest_request, dry_run, pretend_gpu
from umbp.connector.vllm_compat.dry_run import PlannedPPRank

FAMILIES: Final = (*families.FAMILIES, *families.MORE_HYBRIDS, *families.ENGINES)
_HAS_SPECS: Final = vllm_is_before(0, 35)
_WITH_DRAFTER: Final = "Kimi K3 on two stages"
_PLANNED_RANKS: Final = tuple(name for name in families.ENGINES if " on " in name)
_PLANS: Final = Path(__file__).resolve().parents[2] / "build" / "soak"
_QUIET: Final = {"VLLM_CONFIGURE_LOGGING": "1", "VLLM_LOGGING_LEVEL": "ERROR"}


@functools.cache
def plans_folder() -> Path:
    """Returns where the KV cache groups of real models are. vLLM needs a minute to plan them."""
    source = Path(families.__file__)
    planners = (source, Path(dry_run.__file__), Path(pretend_gpu.__file__))
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, planners))).hexdigest()[:8]
    folder = _PLANS / f"{importlib.metadata.version('vllm')}-{digest}"
    if not folder.exists():
        _PLANS.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_PLANS) as scratch:
            made = Path(scratch, "plans")
            made.mkdir()
            # Not in this process, because vLLM must believe that it has a GPU.
            subprocess.run([sys.executable, source, made], check=True, env=os.environ | _QUIET)
            if not folder.exists():
                os.rename(made, folder)
    return folder


@functools.cache
def plan_of(family: str) -> dict[str, Any]:
    """Returns the arguments of ``family_model`` for a real model."""
    plan = pickle.loads((plans_folder() / f"{family}.pickle").read_bytes())
    return plan if family in families.ENGINES else {"groups": [PlannedPPRank(plan, {})]}


def cache_config_of(scenario: Scenario) -> Any:
    """Returns the scheduler's ``KVCacheConfig``, for any number of blocks."""
    if scenario.family:
        return plan_of(scenario.family)["groups"][0].kv_cache_config
    options = scenario.options
    shape = EngineOptions(
        kind=options.kind,
        margin_tokens=options.margin_tokens,
        has_draft_window=options.has_draft_window,
        checkpoint_tokens=options.checkpoint_tokens,
    )
    return sim_model(shape).kv_cache_config


def model_of(scenario: Scenario) -> SimModel:
    return _model(scenario.options, scenario.family, scenario.has_drafter)


@functools.lru_cache(maxsize=16)
def _model(options: EngineOptions, family: str, has_drafter: bool) -> SimModel:
    if not family:
        return sim_model.__wrapped__(options)  # Its own cache would keep thousands.
    plan, given = plan_of(family), attrs.asdict(options, recurse=False)
    del given["pp_size"]
    drafter = plan.get("drafter") or plan_of(_WITH_DRAFTER)["drafter"]
    pipeline = plan["groups"] if family in _PLANNED_RANKS else _spread(plan["groups"][0], options)
    return family_model(pipeline, drafter=drafter if has_drafter else None, **given)


def _spread(plan: PlannedPPRank, options: EngineOptions) -> list[PlannedPPRank]:
    """Gives each pipeline stage an equal share of a model's layers, as vLLM does."""
    whole, stages = plan.kv_cache_config, options.pp_size
    places = {
        name: int(re.search(r"layers\.(\d+)", name)[1])
        for group in whole.kv_cache_groups
        for name in group.layer_names
    }
    count = max(places.values()) + 1
    shares = [
        [one for one in places if places[one] * stages // count == at] for at in range(stages)
    ]
    groups = (one for one in whole.kv_cache_groups if _manager_name(one) != "Mamba")
    copies = {name: options.head_copies for group in groups for name in group.layer_names}
    return [
        PlannedPPRank(one, copies) for one in (project(whole, shares) if stages > 1 else [whole])
    ]


def has_state(scenario: Scenario) -> bool:
    return "Mamba" in map(_manager_name, cache_config_of(scenario).kv_cache_groups)


def request_blocks(scenario: Scenario) -> int:
    """Returns the blocks of the longest request. vLLM does not start with fewer."""
    config, _ = vllm_configs(scenario.options)
    groups = cache_config_of(scenario).kv_cache_groups
    return sum(blocks_of_longest_request(group, config) for group in groups)


def why_impossible(scenario: Scenario) -> str | None:
    """Returns why umbp refuses an engine or vLLM cannot run it. Nothing else is ever left out."""
    options, sibling = scenario.options, scenario.options.sibling
    groups = cache_config_of(scenario).kv_cache_groups
    names = {_manager_name(group) for group in groups}
    has_window = bool(names & {"SlidingWindow", "ChunkedLocal"})
    splits_blocks = options.context_ranks > 1 or options.match_unit is not None
    reasons = {
        "umbp refuses lazy_offload without load_async": (
            options.lazy_offload and not options.load_async
        ),
        "umbp refuses lazy_offload with KV events": options.lazy_offload and options.has_kv_events,
        "umbp refuses a disk without load_async": options.real_pool and not options.load_async,
        "umbp refuses states inside blocks with asynchronous scheduling on vLLM 0.31": (
            "Mamba" in names
            and splits_blocks
            and options.async_scheduling
            and not hybrid_may_run_ahead()
        ),
        "vLLM needs a token for each place": options.step_tokens < options.max_requests,
        "vLLM refuses a chunk above the longest request": options.chunk_tokens > options.max_tokens,
        "vLLM needs room for an aligned chunk beside a token for each place": (
            options.aligned_tokens
            and options.step_tokens
            < options.max_requests * (1 + options.has_double_limits) + options.aligned_tokens
        ),
        "vLLM before 0.36 names no checkpoints, and has no load_policy": (
            (options.checkpoint_tokens or (sibling and sibling.load_policy))
            and vllm_is_before(0, 36)
        ),
        "vLLM before 0.35 has no window for a drafter alone": (
            options.has_draft_window and vllm_is_before(0, 35)
        ),
        "only a drafter with MTP modules needs a margin": (
            options.has_draft_window and options.margin_tokens
        ),
        "vLLM has no context parallelism for windows": has_window and options.context_ranks > 1,
        "vLLM has no context parallelism for a ring buffer that its ranks would share": (
            options.context_ranks > 1
            and any(_manager_name(one) == "CircularBuffer" and one.dcp_sharded for one in groups)
        ),
        "vLLM needs equal shares of ranks": bool(
            options.ranks % options.context_ranks
            or options.ranks % options.head_copies
            or options.rank_count % options.hosts
        ),
        "vLLM before 0.34 has no hashes that look ahead": (
            options.hash_lookahead_tokens and vllm_is_before(0, 34)
        ),
        "vLLM's search in a lone window reads past the hashes that exist": (
            options.kind is ModelKind.SLIDING and options.hash_lookahead_tokens > 1
        ),
        "vLLM recovers from a load within a step only with one group": (
            sibling is not None and not sibling.load_async and len(groups) > 1
        ),
        "an older vLLM admits too many adapters while a request waits for the pipeline": (
            options.pp_size > 1 and scenario.adapters > options.max_loras and vllm_is_before(0, 35)
        ),
        "vLLM alone may hang or read wrong KV after another connector's failed load": (
            options.has_foreign_scheduler and sibling is not None and sibling.fail_percent
        ),
        "vLLM refuses adapters without --enable-lora": scenario.adapters and not options.max_loras,
    }
    reason = next((reason for reason, holds in reasons.items() if holds), None)
    is_compared = scenario.traffic or scenario.crowd
    is_sized = reason is None and not is_compared and options.num_blocks != ROOMY
    if is_sized and options.num_blocks <= request_blocks(scenario):
        return "vLLM does not start without room for the longest request"
    return reason


def _manager_name(group: Any) -> str:
    kind = type(group.kv_cache_spec) if _HAS_SPECS else group.manager_cls
    known = ("Mamba", "SlidingWindow", "ChunkedLocal", "CircularBuffer")
    return next((name for name in known if name in kind.__name__), "")
