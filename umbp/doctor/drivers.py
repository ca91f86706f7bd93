# SPDX-License-Identifier: Apache-2.0
"""Checks of what a GPU's driver allows a pool, and takes for it. They use the engine's rules."""

from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.doctor.pools import has_rocm, machine_of, pools_of, utilization_of
from umbp.machine import gpu_checks
from umbp.machine.finding import Finding, Level, ok, skip, warn
from umbp.machine.footprint import Footprint
from umbp.options import format_size


def page_locking(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the driver accepts the pool, and that its page tables fit on the GPUs."""
    pools, machine = pools_of(host, plan), machine_of(host, plan)
    usual = _pinned_share(host, plan, pools)
    if not machine.is_rocm and host.probe("torch").values.get("cuda"):
        return _on_nvidia(host, plan, pools, usual)
    if not (machine.is_rocm and pools.is_file and pools.size_bytes):
        return usual
    checks = gpu_checks.check_driver_limit, gpu_checks.check_amd_tables
    if found := [one for check in checks for one in check(pools, machine)]:
        return warn(
            "; ".join(one.what for one in found), "; also, ".join(one.advice for one in found)
        )
    table_bytes = gpu_checks.amd_table_bytes(pools, machine.driver, pools.size_bytes)
    tables = f"page tables take up to {format_size(table_bytes)} on each GPU"
    if pools.is_mapped:
        return warn(f"{usual.what}; {tables}", usual.advice)
    return ok(f"up to {pools.registrations.processes} ranks pin each pool; {tables}")


def _pinned_share(host: Host, plan: EnginePlan, pools: Footprint) -> Finding:
    """Says how much of a server's pool each rank registers with its GPU's driver."""
    if not pools.is_mapped:
        return skip("only backend shared has a pool that several engines pin")
    what = "on a GPU, each rank of each engine pins the whole pool"
    if plan.rank_count > 1:
        what += " if all ranks hold the same KV, as with MLA, and otherwise its own share of it"
    what += "; no host with several GPUs has tried that, and it has failed for others on ROCm"
    torch = host.probe("torch").values
    if torch.get("hip") or torch.get("devices", 0) > 1:
        return warn(what, 'if the start fails, lower capacity_bytes, or use backend "memory"')
    return ok(what)


def numa_balancing(host: Host, _plan: EnginePlan) -> Finding:
    """Checks that Linux does not unmap pages to sample their use, which pauses AMD's GPUs."""
    if not has_rocm(host):
        return skip("matters only on ROCm")
    if not host.read_number("proc/sys/kernel/numa_balancing"):
        return ok("off")
    return warn(
        "automatic NUMA balancing is on, and AMD's driver may pause a GPU when Linux moves pages",
        "set kernel.numa_balancing=0 on the host, as AMD advises",
    )


def _on_nvidia(host: Host, plan: EnginePlan, pools: Footprint, usual: Finding) -> Finding:
    dangers = gpu_checks.check_nvidia_tables(
        pools,
        utilization_of(host, plan),
        lambda: host.probe("torch").values.get("gpu_bytes"),
    )
    if (danger := next(dangers, None)) and usual.level is Level.WARN:
        return warn(f"{danger.what}; {usual.what}", f"{danger.advice}; {usual.advice}")
    return danger or usual
