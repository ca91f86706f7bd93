# SPDX-License-Identifier: Apache-2.0
"""Old import paths and names. An alias imports its target only when a program uses it."""

import importlib
import sys
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED_MODULES: Final = {
    "umbp.backends.lookup_client": "umbp.backends.lookup.client",
    "umbp.backends.lookup_server": "umbp.backends.lookup.server",
    "umbp.backends.socket_path": "umbp.backends.lookup.sockets",
    "umbp.connector.metric_table": "umbp.connector.reporting.metric_table",
}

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
    "umbp.backends.base": {"MovablePool": "umbp.compat.pools"},
    "umbp.backends.registry": {"check_available": "umbp.compat.api1"},
    "umbp.keys": {"split_hashes": "umbp.compat.lookups"},
    "umbp.options": {"option_table": "umbp.compat.option_table"},
    "umbp.testing.conformance": {
        "check_lookup_client": "umbp.compat.testing",
        "check_other_side": "umbp.compat.testing",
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
        return ModuleSpec(name, self) if name in MOVED_MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED_MODULES[module.__name__])
