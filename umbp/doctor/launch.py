# SPDX-License-Identifier: Apache-2.0
"""Applies the engine's own rules to a configuration. ``model_probe`` adds those of a model."""

from typing import Any, Final

import attrs

from umbp.connector.advice import Launch, PrivatePools, advice_for, writes_until_shutdown
from umbp.connector.migration.lmcache import leftover_variables
from umbp.connector.start.config import options_beside_connectors
from umbp.connector.start.private_pools import private_pools
from umbp.doctor.config_file import TRANSFER_FLAG
from umbp.doctor.engine import engine_config
from umbp.doctor.host import Host
from umbp.doctor.plan import EXTRA, SEVERAL, EnginePlan, connectors_in
from umbp.doctor.pools import has_rocm, machine_of
from umbp.doctor.probe import SCHEDULER
from umbp.errors import UmbpError
from umbp.machine.finding import Finding, fail, skip, warn

_WITHOUT_UMBP: Final = "offloading flag"
"""After this warning, the engine restores nothing, so the doctor fails."""

SUBJECTS: Final = (
    _WITHOUT_UMBP,
    "LMCache",
    "shutdown",
    "metrics",
    "frontend",
    "MultiConnector",
    "scheduler",
    "data parallelism",
)
"""The subjects of those rules for which the doctor has no check of its own."""


def no_warning(_host: Host, _plan: EnginePlan) -> Finding:
    return skip("nothing to warn of in what is given")


def engine_warnings(host: Host, plan: EnginePlan) -> dict[str, Finding]:
    """Returns what the engine would warn of, by subject."""
    return {
        subject: (fail if subject == _WITHOUT_UMBP else warn)(*advice)
        for subject, advice in advice_for(_launch(host, plan)).items()
    }


def _launch(host: Host, plan: EnginePlan) -> Launch:
    flags, whole = plan.file.flags, plan.file.transfer
    size, scheduler = flags.get("kv-offloading-size"), flags.get("scheduler-cls")
    launch = Launch(
        environment=host.environment,
        # Only vLLM's YAML file shows that a flag is missing.
        is_server=any(name.partition(".")[0] == TRANSFER_FLAG for name in flags),
        is_rocm=has_rocm(host),
        offloading_gib=None if size is None else _number(size),
        offloading_backend=str(flags.get("kv-offloading-backend")),
        # umbp's options alone do not show whether LMCache runs beside it.
        lmcache_variables=leftover_variables(whole, host.environment) if plan.transfer else (),
        has_shutdown_timeout=_number(flags.get("shutdown-timeout")) > 0,
        logs_stats=flags.get("disable-log-stats") is not True,
        has_rust_frontend=_number(host.environment.get("VLLM_USE_RUST_FRONTEND")) > 0,
        hash_algorithm=plan.hash_algorithm,
        has_foreign_scheduler=bool(
            scheduler and host.probe(f"{SCHEDULER}{scheduler}").values.get("is_foreign")
        ),
        has_fault_tolerance=flags.get("enable-fault-tolerance") is True,
        has_other_connector=len(connectors_in(whole)) > 1,
    )
    if (checked := plan.checked) is None:
        return launch
    backend, is_listed = checked.backend, whole.get("kv_connector") == SEVERAL
    return attrs.evolve(
        launch,
        has_disk=writes_until_shutdown(backend, checked.backend_options),
        is_lasting=backend.is_lasting(checked.backend_options),
        role=launch.role if plan.transfer is None else str(plan.transfer.get("kv_role")),
        stray_options=options_beside_connectors(whole[EXTRA], backend) if is_listed else (),
        private_pools=_private_pools(host, plan),
    )


def _private_pools(host: Host, plan: EnginePlan) -> PrivatePools | None:
    # With this flag, each engine has a port of its own, and the user's balancer chooses.
    if plan.local_engines <= 1 or plan.file.is_on("data-parallel-multi-port-external-lb", False):
        return None
    try:
        return private_pools(
            engine_config(host, plan),
            plan.raw,
            host.environment,
            machine_of(host, plan).driver,
            plan.kv_copies,
        )
    except UmbpError:
        return None  # The check of the start reports it.


def _number(value: Any) -> float:
    """Returns 0 for anything but a number."""
    try:
        return float(value)
    except (TypeError, ValueError):
        return 0.0
