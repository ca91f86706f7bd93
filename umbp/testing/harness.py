# SPDX-License-Identifier: Apache-2.0
"""How the conformance checks open a backend, and kill its server."""

import importlib
import json
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from umbp.backends.base import EpochSource, LookupClient, SchedulerSite, WorkerPool
from umbp.backends.registry import find_backend
from umbp.errors import ConfigError
from umbp.options import parse_options
from umbp.testing.conformance_files import OpenIn
from umbp.testing.conformance_rig import MakePool, PoolCase
from umbp.utils.text import one_line

OPTIONS_FLAG = "--umbp-backend-options"
HARNESS_FLAG = "--umbp-harness"

_CASE_OPTIONS = ("capacity_bytes", "queue_limit", "transfer_threads")
"""Options that a check sets, if the backend has them."""


@attrs.frozen(eq=False)
class Harness:
    """The functions with which the checks open a backend and kill its server.

    Attributes:
        open_pool: Opens a ``WorkerPool`` with the settings in a ``PoolCase``. The pool of rank 0
            must be empty. Pools of other ranks share the server of rank 0, if there is one.
        open_lookup: Opens a ``LookupClient`` for the open pools. None: there is no such client.
        kill_other_side: Kills all processes outside the worker that keep objects, and waits until
            they are gone. None: there are no such processes.
        restart_other_side: Starts the killed processes again, with or without their objects. None:
            skips ``check_restart``.
        open_epoch: Opens an ``EpochSource``, always of the same pool. None: there is no epoch.
        open_in: Opens a pool that keeps its files in a folder. None: the backend has no files.
    """

    open_pool: MakePool
    open_lookup: Callable[[SchedulerSite], LookupClient] | None = None
    kill_other_side: Callable[[], None] | None = None
    restart_other_side: Callable[[], None] | None = None
    open_epoch: Callable[[], EpochSource] | None = None
    open_in: OpenIn | None = None


def harness_by_name(name: str, options_json: str = "{}") -> Harness:
    """Returns the harness of an installed backend whose objects live in the worker.

    ``options_json`` is a JSON object of backend options. They override options that checks set.
    """
    raw = _parse_json(options_json)
    backend = find_backend(name)
    if not backend.pool_in_worker:
        raise ConfigError(
            f"backend {name!r} keeps its objects outside the worker, and the checks cannot start "
            f"its server; write a Harness and name it with {HARNESS_FLAG} MODULE:NAME"
        )
    backend.check_available()
    (given,) = parse_options(raw, backend.options_type, where=OPTIONS_FLAG)
    known = attrs.fields_dict(backend.options_type)

    def open_pool(case: PoolCase) -> WorkerPool:
        wanted = {option: getattr(case, option) for option in _CASE_OPTIONS if option in known}
        (options,) = parse_options({**wanted, **raw}, backend.options_type, where=OPTIONS_FLAG)
        return backend.open_worker(options, case.site)

    def open_epoch() -> EpochSource:
        epoch = backend.open_epoch(given)
        assert epoch is not None
        return epoch

    return Harness(open_pool, open_epoch=open_epoch if backend.open_epoch(given) else None)


def load_harness(target: str) -> Harness:
    """Imports the harness that ``MODULE:NAME`` names, or raises ``ConfigError``."""
    module_name, _, name = target.partition(":")
    try:
        harness = getattr(importlib.import_module(module_name), name)
    except (AttributeError, ImportError, ValueError) as error:
        raise ConfigError(
            f"{HARNESS_FLAG} is {target!r}, which cannot be imported "
            f"({one_line(error)}); name it as MODULE:NAME"
        ) from error
    if not isinstance(harness, Harness):
        raise ConfigError(
            f"{HARNESS_FLAG} is {target!r}, a {type(harness).__name__}; "
            "name an instance of umbp.testing.conformance.Harness"
        )
    return harness


def _parse_json(text: str) -> Mapping[str, Any]:
    try:
        raw = json.loads(text)
    except ValueError as error:
        raise ConfigError(
            f"{OPTIONS_FLAG} is {text!r}, which is no JSON ({error}); write an object in quotes"
        ) from error
    if not isinstance(raw, dict):
        raise ConfigError(f"{OPTIONS_FLAG} is {text!r}, expected a JSON object")
    return raw
