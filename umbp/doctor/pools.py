# SPDX-License-Identifier: Apache-2.0
"""Gives the checks of ``umbp.machine`` the host, and the pools that the engine would take there."""

import re
from types import SimpleNamespace

import attrs

from umbp.backends.base import HostSite
from umbp.connector.vllm_compat import VLLM_DISTRIBUTIONS
from umbp.connector.vllm_compat.gpu_memory import default_utilization
from umbp.connector.vllm_compat.numa_bind import binds_workers
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.doctor.software import gpu_nodes
from umbp.machine.footprint import Footprint
from umbp.machine.limits import memory_limits
from umbp.machine.machine import Machine
from umbp.machine.pool_size import DeviceUse, Size, choose_size, most_size


def has_rocm(host: Host) -> bool:
    return bool(host.probe("torch").values.get("hip"))


def has_integrated_gpu(host: Host) -> bool:
    memory = memory_limits(host.root)
    # PyTorch knows more kinds of GPU, but a container may have no GPU to ask.
    return bool(
        memory and host.probe("torch").values.get("is_integrated", memory.has_integrated_gpu)
    )


def utilization_of(host: Host, plan: EnginePlan) -> float:
    _, version = host.version_of(*VLLM_DISTRIBUTIONS) or ("", "")
    return plan.utilization or default_utilization(version, plan.file.flags)


def machine_of(host: Host, plan: EnginePlan) -> Machine:
    memory, nodes = memory_limits(host.root), _worker_nodes(host, plan)
    return Machine(host.root, memory, has_rocm(host), host.why_no_numa_policy, nodes)


def chosen_size(host: Host, plan: EnginePlan) -> Size | None:
    """Returns the most that the engine would choose now, or None if the pool has a size.

    Only the engine knows its KV cache, which may make the pool smaller.
    """
    pools = plan.works.backend.footprint(plan.works.backend_options, _best_site(plan))
    if not (pools.needs_size and pools.is_new):
        return None
    is_integrated, torch = has_integrated_gpu(host), host.probe("torch").values
    use = DeviceUse(
        is_gpu=bool(is_integrated or gpu_nodes(host) or torch.get("devices")),
        share=utilization_of(host, plan),
        gpu_bytes=torch.get("gpu_bytes", 0),
        is_integrated=is_integrated,
        may_sleep=plan.file.is_on("enable-sleep-mode", False),
    )
    most = most_size(pools, machine_of(host, plan), use)
    return choose_size(most, most.size_bytes + 1, 0, plan.rank_count)


def pools_of(host: Host, plan: EnginePlan) -> Footprint:
    """Returns the footprint of the pools, with ``chosen_size`` if they have none."""
    pools = plan.footprint
    if (size := chosen_size(host, plan)) and pools.resize:
        return plan.works.backend.footprint(pools.resize(size.size_bytes), _best_site(plan))
    return pools


def _best_site(plan: EnginePlan) -> HostSite:
    """Without the model, takes each rank's KV for its own. The engine takes less if it is not."""
    return attrs.evolve(plan.site, kv_copies=plan.kv_copies or 1)


def _worker_nodes(host: Host, plan: EnginePlan) -> list[int]:
    """Returns the NUMA node to which ``--numa-bind`` confines each worker, or []."""
    flags = plan.file.flags
    given = flags.get("numa-bind-nodes")
    parallel = SimpleNamespace(
        numa_bind=flags.get("numa-bind") is True or given is not None or "numa-bind-cpus" in flags,
        distributed_executor_backend=flags.get("distributed-executor-backend"),
        data_parallel_backend=flags.get("data-parallel-backend"),
    )
    if not binds_workers(parallel):
        return []
    if given is not None:
        return [int(one) for one in re.findall(r"\d{1,9}", str(given))]
    # A container sees GPUs on the bus that it cannot use, so this guesses that it has the first.
    return [node for node in gpu_nodes(host) if node is not None]
