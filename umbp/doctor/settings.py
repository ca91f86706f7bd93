# SPDX-License-Identifier: Apache-2.0
"""Checks of umbp's options, and of settings of vLLM and PyTorch that umbp depends on."""

import json
from typing import Final

from umbp.connector.advice import HASH_SEED, has_random_hashes
from umbp.connector.start.config import kv_cache_access
from umbp.connector.vllm_compat.listed import CONNECTOR, NOT_OURS
from umbp.doctor.host import Host
from umbp.doctor.plan import EXTRA, EnginePlan
from umbp.machine.finding import Finding, fail, ok, skip, warn

_ALLOCATORS: Final = ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF", "PYTORCH_ALLOC_CONF")
_EXPANDABLE: Final = "expandable_segments:True"
_PLUGINS: Final = "VLLM_PLUGINS"
_PLUGIN: Final = "umbp"
"""The name of the entry point in pyproject.toml."""
_NO_TRANSFER: Final = skip("not given: pass all of --kv-transfer-config")


def connector(_: Host, plan: EnginePlan) -> Finding:
    """Checks that ``kv_connector`` names umbp's connector, and not one of vLLM's own."""
    if plan.transfer is None and plan.file.transfer:
        whole = f'{{"kv_connector": "{CONNECTOR}", "kv_role": "kv_both", "{EXTRA}": {{...}}}}'
        return warn(
            "kv_connector is missing, and vLLM refuses bare options as --kv-transfer-config",
            f"give vLLM {whole}, with these options in place of the dots",
        )
    if plan.transfer is None:
        return _NO_TRANSFER
    return ok(CONNECTOR) if plan.transfer.get("kv_connector") == CONNECTOR else fail(NOT_OURS)


def plugin(host: Host, plan: EnginePlan) -> Finding:
    """Checks that vLLM loads umbp's plugin, which tells it the name of the connector."""
    # As in vllm/envs.py: an empty list allows nothing, and spaces belong to the names.
    allowed = host.environment.get(_PLUGINS)
    if allowed is not None and _PLUGIN not in allowed.split(","):
        what = f"{_PLUGINS} is {allowed!r}, so vLLM does not load {_PLUGIN}"
        names = [*filter(None, map(str.strip, allowed.split(","))), _PLUGIN]
        advice = f"set {_PLUGINS}={','.join(dict.fromkeys(names))}"
    elif not host.has_entry_point("vllm.general_plugins", _PLUGIN):
        what, advice = "vLLM does not find umbp's plugin", "install umbp with pip"
    else:
        return ok("vLLM loads it")
    if plan.transfer is None or plan.transfer.get("kv_connector_module_path"):
        # With the module's path, the engine starts.
        return warn(what, advice)
    return fail(f'{what}, and ends with "Unsupported connector type"', advice)


def options(_: Host, plan: EnginePlan) -> Finding:
    """Checks names, types and ranges of the options."""
    if plan.problem:
        return fail(plan.problem)
    translation = plan.translation
    shown = ", ".join(f"{name}={one!r}" for name, one in sorted(translation.shown_options.items()))
    # Without any configuration, the user asks only about the machine.
    if (differences := translation.differences) and plan.file.transfer:
        own = json.dumps(translation.advised_options, default=str)
        fixes = [f"write the options as {own}"] if translation.is_translated else []
        fixes += [one.advice for one in differences if one.advice]
        return warn("; ".join(one.what for one in differences), "; ".join(fixes))
    return ok(shown or "defaults")


def lookups(_: Host, plan: EnginePlan) -> Finding:
    """Checks that option enable_lookup is true. Without lookups, umbp restores nothing."""
    if not plan.works.options.enable_lookup:
        advice = "remove option enable_lookup to restore what is stored"
        return warn("option enable_lookup is false", advice)
    return ok("on")


def role(_: Host, plan: EnginePlan) -> Finding:
    """Checks that the engine stores KV, unless it shares the pool with others."""
    if plan.transfer is None:
        return _NO_TRANSFER
    given = plan.transfer.get("kv_role")
    if given in ("kv_both", "kv_producer"):
        return ok(given)
    advice = 'set "kv_role": "kv_both"'
    if given == "kv_consumer":
        what = f"{given}: this engine stores nothing"
        return ok(what) if plan.is_shared else warn(what, advice)
    return fail(f"is {given!r}", advice)


def failure_policy(_: Host, plan: EnginePlan) -> Finding:
    """Shows whether vLLM recomputes KV that fails to load, or fails the request."""
    return _NO_TRANSFER if plan.transfer is None else ok(plan.failure_policy)


def block_hashes(host: Host, plan: EnginePlan) -> Finding:
    """Checks that equal blocks get the same hash in every engine that uses the pool."""
    algorithm, seed = plan.hash_algorithm, host.environment.get(HASH_SEED)
    if not plan.works.backend.is_lasting(plan.works.backend_options):
        return ok(f"{algorithm}; this engine shares no KV")
    if plan.is_shared and has_random_hashes(algorithm, host.environment):
        return fail(
            f"{algorithm} without {HASH_SEED}: engines hash equal blocks differently, nothing hits",
            f"set {HASH_SEED} to one value in all engines, or --prefix-caching-hash-algo sha256",
        )
    same = f"{HASH_SEED} {seed}" if seed is not None else f"no {HASH_SEED}"
    return ok(f"{algorithm}, {same}; use the same in all engines")


def allocator(host: Host, plan: EnginePlan) -> Finding:
    """Checks that vLLM and the backend can work with PyTorch's ``expandable_segments``."""
    names = [
        name
        for name in _ALLOCATORS
        if _EXPANDABLE.lower() in host.environment.get(name, "").replace(" ", "").lower().split(",")
    ]
    if not names:
        return ok("expandable_segments is off")
    what, remove = f"{names[0]} has {_EXPANDABLE}", f"remove {_EXPANDABLE} from {names[0]}"
    if plan.checked is not None and plan.footprint.exports_gpu_memory:
        return fail(f"{what}: HIP cannot share such memory with the server", remove)
    if any(plan.file.is_on(f"enable-{one}", False) for one in ("cumem-allocator", "sleep-mode")):
        return ok(f"{what}, but vLLM allocates KV memory without it")
    advice = f"{remove}, or add enable-cumem-allocator to vLLM's YAML file"
    # vLLM looks only at this variable. Source: _verify_kv_transfer_compat in vllm/config/vllm.py.
    if _EXPANDABLE in host.environment.get(_ALLOCATORS[0], ""):
        return fail(f"{what}, which vLLM refuses beside a connector", advice)
    if plan.checked is not None and kv_cache_access(plan.raw) != "IN_PROCESS":
        return warn(f"{what}, and the backend registers KV memory, which PyTorch may remap", advice)
    return ok(f"{what}, which does not disturb umbp's copies")
