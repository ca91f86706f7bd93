# SPDX-License-Identifier: Apache-2.0
"""Checks if umbp supports a model and how many tokens fit into the pool."""

from collections.abc import Mapping
from typing import Any, Final

from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.connector.vllm_compat import VLLM_DISTRIBUTIONS, release_of
from umbp.doctor.host import Host
from umbp.doctor.model_sizes import UnsupportedModel, model_sizes
from umbp.doctor.plan import EnginePlan
from umbp.doctor.pools import pools_of
from umbp.machine.finding import Finding, fail, ok, skip, warn
from umbp.model_config import (
    UnknownSize,
    config_path,
    has_state,
    layer_types,
    read_model,
    why_not_split,
)
from umbp.model_config import token_bytes as token_bytes
from umbp.options import format_size

_ADVICE: Final = "give the folder of a downloaded model: hf download NAME --local-dir DIR"


def model(host: Host, plan: EnginePlan) -> Finding:
    """Checks that umbp supports the model, and that the pool holds at least one block of its KV."""
    if not plan.model:
        return skip("not given: pass --model DIR")
    try:
        config, text = read_model(config_path(plan.model))
    except UnknownSize as error:
        return warn(str(error), _ADVICE)
    _, vllm = host.version_of(*VLLM_DISTRIBUTIONS) or ("", "")
    problem = _why_unsupported(config, text, release_of(vllm))
    if problem:
        return fail(f"umbp does not support {problem}", "remove --kv-transfer-config")
    if problem := why_not_split(text, plan.ranks):
        return fail(problem, "choose a --tensor-parallel-size that divides them")
    return _size(host, plan, text)


def _size(host: Host, plan: EnginePlan, text: Mapping[str, Any]) -> Finding:
    try:
        sizes, warnings = model_sizes(host, plan)
    except UnsupportedModel as error:
        return fail(str(error))
    except UnknownSize as error:
        if has_state(text):
            return ok(f"supported; how many tokens fit depends on the size of its state ({error})")
        advice = "read in the engine's log how many tokens the pool holds"
        return warn(f"config.json does not say how large its KV is: {error}", advice)
    pool = pools_of(host, plan).engine_bytes if plan.checked else 0
    return _room(pool, sizes, "; ".join(warnings), is_most=bool(pool) and plan.footprint.needs_size)


def _room(pool: int, sizes: PoolSizes, warning: str, *, is_most: bool) -> Finding:
    what = f"supported, with {sizes}"
    if pool:
        block_bytes = sizes.prompt_bytes(sizes.block_tokens)
        if pool < block_bytes:
            needed = f"a block of {sizes.block_tokens} tokens needs {format_size(block_bytes)}"
            return fail(f"{needed}, and the pool has {format_size(pool)}", "raise the capacity")
        what += f": the pool holds {'up to ' * is_most}{sizes.room(pool)}"
    return warn(what, warning) if warning else ok(what)


def _why_unsupported(
    config: Mapping[str, Any], text: Mapping[str, Any], release: tuple[int, int] | None
) -> str | None:
    if config.get("is_encoder_decoder"):
        return "models with an encoder and cross attention"
    if release is None or release >= (0, 35):
        return None
    layers = layer_types(text)
    if "chunked_attention" in layers or text.get("model_type") == "llama4_text":
        return "chunked local attention before vLLM 0.35"
    if "compress_ratios" in text or "compress_rates" in text:
        return "compressed attention, as of DeepSeek-V4, before vLLM 0.35"
    return None
