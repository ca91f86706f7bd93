# SPDX-License-Identifier: Apache-2.0
"""Checks of what a GPU's driver allows a pool, and takes for it. They use the engine's rules."""

from umbp.backends.host.amd_driver import AmdDriver, amd_driver
from umbp.backends.host.limits import memory_limits
from umbp.connector.start.host_pools import PoolOnHost, pool_on_host
from umbp.connector.vllm_compat import VLLM_DISTRIBUTIONS
from umbp.connector.vllm_compat.gpu_memory import default_utilization
from umbp.doctor import shared_pool
from umbp.doctor.finding import Finding, Level, ok, skip, warn
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.options import format_size


def has_rocm(host: Host) -> bool:
    return bool(host.probe("torch").values.get("hip"))


def driver_of(host: Host) -> AmdDriver:
    return amd_driver(memory_limits(host.root), host.root, is_rocm=has_rocm(host))


def pool_of(plan: EnginePlan, driver: AmdDriver) -> PoolOnHost:
    return pool_on_host(plan.works.backend_options, plan.site, driver)


def page_locking(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the driver accepts the pool, and that its page tables fit on the GPUs."""
    usual = shared_pool.page_locking(host, plan)
    if not has_rocm(host) and host.probe("torch").values.get("cuda"):
        return _on_nvidia(host, plan, usual)
    if not has_rocm(host) or not (pool := pool_of(plan, driver := driver_of(host))).is_file:
        return usual
    name, given = plan.size_setting
    dangers = driver.danger(pool.size_bytes, pool.counted, name, given), pool.danger_of_amd_tables()
    if found := [one for one in dangers if one]:
        return warn("; ".join(one[0] for one in found), "; also, ".join(one[1] for one in found))
    tables = f"page tables take up to {format_size(pool.gpu_table_bytes)} on each GPU"
    if plan.is_shared:
        return warn(f"{usual.what}; {tables}", usual.advice)
    return ok(f"up to {pool.counted.processes} ranks pin each pool; {tables}")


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


def _on_nvidia(host: Host, plan: EnginePlan, usual: Finding) -> Finding:
    _, version = host.version_of(*VLLM_DISTRIBUTIONS) or ("", "")
    danger = pool_of(plan, AmdDriver()).danger_of_nvidia_tables(
        plan.utilization or default_utilization(version, plan.file.flags),
        lambda: host.probe("torch").values.get("gpu_bytes"),
    )
    if danger is None:
        return usual
    if usual.level is Level.WARN:
        return warn(f"{danger.what}; {usual.what}", f"{danger.fix}; {usual.advice}")
    return warn(*danger)
