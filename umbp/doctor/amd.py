# SPDX-License-Identifier: Apache-2.0
"""Checks of what AMD's driver allows a pool. They use the engine's own rules."""

from umbp.backends.host.amd_driver import AmdDriver, amd_driver
from umbp.backends.host.limits import memory_limits
from umbp.connector.start.amd_hosts import PoolOnHost, pool_on_host
from umbp.doctor import shared_pool
from umbp.doctor.finding import Finding, ok, warn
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
    """Checks that AMD's driver accepts the pool, and that its page tables fit on the GPUs."""
    usual = shared_pool.page_locking(host, plan)
    if not has_rocm(host) or not (pool := pool_of(plan, driver := driver_of(host))).is_file:
        return usual
    name, given = plan.size_setting
    dangers = driver.danger(pool.size_bytes, pool.counted, name, given), pool.danger_of_tables()
    if found := [one for one in dangers if one]:
        return warn("; ".join(one[0] for one in found), "; also, ".join(one[1] for one in found))
    tables = f"page tables take up to {format_size(pool.gpu_table_bytes)} on each GPU"
    if plan.is_shared:
        return warn(f"{usual.what}; {tables}", usual.advice)
    return ok(f"up to {pool.counted.processes} ranks page-lock each pool; {tables}")
