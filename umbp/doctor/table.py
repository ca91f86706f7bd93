# SPDX-License-Identifier: Apache-2.0
"""All checks, in the order of the report."""

from collections.abc import Callable, Sequence
from typing import Final

import attrs

from umbp.doctor import (
    disk,
    drivers,
    engine,
    launch,
    memory,
    model,
    network,
    paths,
    settings,
    software,
    store,
)
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.machine.finding import Finding, Level, skip


@attrs.frozen
class Check:
    """One check. The doctor skips it if ``needs_options`` is True and the options are invalid."""

    subject: str
    look: Callable[[Host, EnginePlan], Finding]
    needs_options: bool = True


CHECKS: Final = (
    Check("Python", software.python, needs_options=False),
    Check("vLLM", software.vllm, needs_options=False),
    Check("PyTorch", software.gpus, needs_options=False),
    Check("connector", settings.connector, needs_options=False),
    Check("plugin", settings.plugin, needs_options=False),
    Check("configuration", engine.transfer_config, needs_options=False),
    Check("options", settings.options, needs_options=False),
    Check("paths", paths.paths, needs_options=False),
    Check("backend", software.backend),
    Check("HIP runtime", software.hip_runtime),
    Check("model", model.model, needs_options=False),
    Check("host memory", memory.host_memory),
    Check("huge pages", memory.huge_pages),
    Check("memlock", memory.locked_memory),
    Check("page locking", drivers.page_locking),
    Check("/dev/shm", memory.shared_memory, needs_options=False),
    Check("NUMA", memory.numa),
    Check("NUMA balancing", drivers.numa_balancing, needs_options=False),
    Check("disk", disk.disk),
    Check("store", store.store),
    Check("RDMA", network.rdma),
    Check("ports", network.node_ports),
    Check("master", network.master),
    Check("server", network.server),
    Check("lookup sockets", network.lookup_sockets),
    Check("kv_role", settings.role),
    Check("failure policy", settings.failure_policy, needs_options=False),
    Check("lookups", settings.lookups),
    Check("block hashes", settings.block_hashes),
    Check("allocator", settings.allocator, needs_options=False),
    *(Check(subject, launch.no_warning, needs_options=False) for subject in launch.SUBJECTS),
    Check("start", engine.start),
)


def examine(host: Host, plan: EnginePlan, checks: Sequence[Check] = CHECKS) -> list[Finding]:
    """Runs the checks. Unless one fails, the engine's own warning about its subject replaces it."""
    findings, warnings = [], launch.engine_warnings(host, plan)
    for check in checks:
        is_skipped = check.needs_options and plan.checked is None
        found = skip("the options are not valid") if is_skipped else check.look(host, plan)
        if found.level is not Level.FAIL:
            found = warnings.get(check.subject, found)
        found = paths.with_cause(found, host, plan)
        findings.append(attrs.evolve(found, subject=check.subject))
    return findings
