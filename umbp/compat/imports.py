# SPDX-License-Identifier: Apache-2.0
"""Old import paths and names. An alias imports its target only when a program uses it."""

import importlib
import sys
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

_IN_BACKENDS: Final = {
    "arrival": "copying.device",
    "child_process": "mori.child_process",
    "copiers": "copying.host",
    "device_copier": "copying.device",
    "device_gather": "copying.gather",
    "distributed_options": "mori.master.options",
    "host_buffer": "host.buffer",
    "host_limits": "host.limits",
    "layout_columns": "copying.layouts",
    "lookup_client": "lookup.client",
    "lookup_server": "lookup.server",
    "master_address": "mori.master.address",
    "master_link": "mori.master.link",
    "mori_client": "mori.client",
    "mori_columns": "mori.columns",
    "mori_library": "mori.library",
    "mori_link": "mori.server.link",
    "mori_lookup": "mori.lookup",
    "mori_master": "mori.master.process",
    "mori_node": "mori.master.node",
    "mori_options": "mori.options",
    "mori_pages": "mori.pages",
    "mori_probe": "mori.probe",
    "mori_server": "mori.server.process",
    "pool.host_buffer": "host.buffer",
    "pool.host_limits": "host.limits",
    "pool.options": "host.options",
    "pool_options": "host.options",
    "server_address": "mori.server.address",
    "shared_lock": "mori.shared_lock",
    "socket_path": "lookup.sockets",
    "standalone_options": "mori.server.options",
    "torch_rows": "copying.torch_rows",
    "triton_rows": "copying.triton_rows",
}
_IN_CONNECTOR: Final = {
    "admission": "scheduler.admission",
    "block_pool": "scheduler.block_pool",
    "driver": "scheduler.driver",
    "lazy": "scheduler.retention.lazy",
    "lookups": "scheduler.lookups",
    "overlap.loads": "worker.layers",
    "overlap.planner": "scheduler.overlap",
    "overlap.rates": "scheduler.rates",
    "overlap.stages": "worker.stages",
    "prefixes": "scheduler.retention.refreshes",
    "refreshes": "worker.refreshes",
    "stores": "scheduler.stores",
    "worker_parts": "worker.parts",
}
_REPORTING: Final = (
    *("dry_watch", "kv_events", "lookup_log", "metric_table", "prom"),
    *("report_files", "samples", "stats"),
)
_UTILS: Final = (
    *("failure_log", "private_files", "shell", "text_files"),
    *("threads", "timeouts", "values", "write_behind"),
)
_WORKLOAD: Final = ("cluster", "journal", "meter", "plan", "run", "schedule", "summary", "traffic")
MOVED_MODULES: Final = {
    **{f"umbp.backends.{old}": f"umbp.backends.{new}" for old, new in _IN_BACKENDS.items()},
    **{f"umbp.connector.{name}": f"umbp.connector.reporting.{name}" for name in _REPORTING},
    **{f"umbp.connector.{old}": f"umbp.connector.{new}" for old, new in _IN_CONNECTOR.items()},
    **{f"umbp.sim.{name}": f"umbp.sim.workload.{name}" for name in _WORKLOAD},
    **{f"umbp.{name}": f"umbp.utils.{name}" for name in _UTILS},
    "umbp.answers": "umbp.retention.learning.outputs",
    "umbp.size_judge": "umbp.retention.learning.size_judge",
    "umbp.backends.bounded_call": "umbp.utils.timeouts",
    "umbp.compat.api1": "umbp.backends.compat.api1",
    "umbp.compat.metrics": "umbp.connector.reporting.compat",
    "umbp.compat.option_table": "umbp.backends.compat.option_table",
    "umbp.compat.pools": "umbp.backends.compat.pools",
    "umbp.compat.testing": "umbp.testing.compat",
}
_EMPTIED_PACKAGES: Final = ("umbp.backends.pool",)

_OBJECT_CHECKS: Final = (
    *("check_round_trip", "check_first_bytes_stay", "check_wrong_size", "check_unknown_group"),
    *("check_partial_store", "check_partial_load", "check_missing_key_fails_load"),
    *("check_any_key", "check_reset_by_epoch", "check_memory_moves"),
)
_ROOM_CHECKS: Final = (
    *("check_capacity", "check_load_order_evicts"),
    *("check_eviction_under_load", "check_many_threads"),
)
_JOB_CHECKS: Final = (
    *("check_visible_when_complete", "check_fence_error", "check_answers_once", "check_cancel"),
    *("check_job_id_in_use", "check_deadline", "check_full_queue", "check_wait"),
    *("check_arrival", "check_close_while_busy"),
)
_OLD_NAMES: Final = {
    "umbp.backends.base": {"MovablePool": "umbp.backends.compat.pools"},
    "umbp.backends.registry": {"check_available": "umbp.backends.compat.api1"},
    "umbp.connector.scheduler": {"SchedulerSide": "umbp.connector.scheduler.side"},
    "umbp.connector.worker": {"WorkerSide": "umbp.connector.worker.side"},
    "umbp.keys": {"split_hashes": "umbp.compat.lookups"},
    "umbp.options": {"option_table": "umbp.backends.compat.option_table"},
    "umbp.testing.conformance": {
        "check_lookup_client": "umbp.testing.compat",
        "check_other_side": "umbp.testing.compat",
        **dict.fromkeys(_OBJECT_CHECKS, "umbp.testing.conformance_objects"),
        **dict.fromkeys(_ROOM_CHECKS, "umbp.testing.conformance_room"),
        **dict.fromkeys(_JOB_CHECKS, "umbp.testing.conformance_jobs"),
    },
}
"""For each module: the names that it had, and the modules that define them now."""


def keep_old_names(module: str) -> None:
    """Lets programs import from ``module`` the names that it had in earlier releases."""

    def find(name: str) -> object:
        if name not in _OLD_NAMES[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(importlib.import_module(_OLD_NAMES[module][name]), name)

    vars(sys.modules[module])["__getattr__"] = find


def keep_old_modules() -> None:
    """Lets programs import modules by the paths that they had in earlier releases."""
    sys.meta_path.append(_MovedModules())


class _MovedModules(Loader):
    """A finder and loader. Python asks it last, for modules that have no file."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name in _EMPTIED_PACKAGES:
            return ModuleSpec(name, None, is_package=True)
        return ModuleSpec(name, self) if name in MOVED_MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED_MODULES[module.__name__])
