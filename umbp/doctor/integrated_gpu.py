# SPDX-License-Identifier: Apache-2.0
"""Checks that the pools and vLLM both fit, if the GPU has no memory of its own."""

from typing import Final

from umbp.connector.start.integrated_gpu import USE_DISK
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.doctor.pools import has_integrated_gpu
from umbp.machine.finding import Finding, Level, fail, warn
from umbp.machine.limits import NO_ROOM, memory_limits
from umbp.options import format_size

_HEADROOM_PERCENT: Final = 10
"""Of the host's memory, for vLLM's own processes and for the page cache."""


def beside_gpu(host: Host, plan: EnginePlan, found: Finding) -> Finding:
    """Takes the finding that leaves the GPU out."""
    limits, options = memory_limits(host.root), plan.works.backend_options
    if not limits or not has_integrated_gpu(host):
        return found
    if found.level is Level.FAIL:
        return fail(f"{found.what}; {NO_ROOM}", found.advice)
    pool_bytes, given = plan.footprint.new_bytes(host.root), plan.utilization
    left, engines = limits.host_available_bytes - pool_bytes, max(plan.local_engines, 1)
    percent = (left * 100 // limits.host_bytes - _HEADROOM_PERCENT) // engines
    level, what, advice = warn, [found.what, NO_ROOM], [found.advice]
    # With a cache of a given size, vLLM ignores its share, and only the engine knows the weights.
    is_sized = "kv-cache-memory-bytes" in plan.file.flags
    if pool_bytes and not is_sized and (given or 1) > percent / 100:
        taken = int(limits.host_bytes * (given or 0)) * engines
        level = fail if taken > left else warn
        what.insert(1, f"vLLM takes {format_size(taken) if given else 'nearly all'} of it")
        advice.append(
            f"set --gpu-memory-utilization to at most {percent / 100:g}"
            if percent > 0
            else "make the pool smaller"
        )
    if not plan.works.backend.has_disk(options):
        advice.append(USE_DISK)
    return level("; ".join(what), "; also, ".join(filter(None, advice))) if any(advice) else found
