# SPDX-License-Identifier: Apache-2.0
"""Checks what vLLM and the connector check when an engine starts."""

import difflib
import re
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any, Final

from umbp.backends.registry import find_backend, installed_backends
from umbp.connector.migration.lmcache import leftover_module
from umbp.connector.start.config import ConnectorOptions
from umbp.connector.start.preflight import check_engine
from umbp.connector.vllm_compat import VLLM_DISTRIBUTIONS, release_of
from umbp.doctor.config_file import shown
from umbp.doctor.host import Host
from umbp.doctor.plan import EXTRA, SEVERAL, EnginePlan
from umbp.errors import UmbpError
from umbp.machine.finding import Finding, fail, ok, skip, warn
from umbp.options import option_rows
from umbp.utils.text import one_line
from umbp.utils.values import parse_bool

_TEXT: Final = "text"
_NUMBER: Final = "a number"
_TRUTH: Final = "true or false"
_OBJECT: Final = "an object"

_KEYS: Final[dict[str, str | tuple[str, ...]]] = {
    **dict.fromkeys(("kv_connector", "kv_connector_module_path", "engine_id"), _TEXT),
    "kv_role": ("kv_both", "kv_producer", "kv_consumer"),
    "kv_load_failure_policy": ("recompute", "fail"),
    "kv_buffer_device": _TEXT,
    "kv_port": _NUMBER,
    "enable_permute_local_kv": _TRUTH,
    EXTRA: _OBJECT,
}
"""The fields of vLLM's ``KVTransferConfig``. Importing it would take many seconds."""
_KEYS_OF_0_31: Final = {
    **dict.fromkeys(("kv_buffer_size", "kv_rank", "kv_parallel_size"), _NUMBER),
    "kv_ip": _TEXT,
}
_WHOLE_NUMBERS: Final = ("kv_port", "kv_rank", "kv_parallel_size")
_WHOLE: Final = re.compile(r"[-+]?[0-9_]+(\.0+)?")
_MAY_BE_NULL: Final = ("kv_connector_module_path", "engine_id", "kv_rank")
_MODULES: Final = (None, "umbp.connector", "umbp.connector.connector")


def transfer_keys(host: Host) -> Mapping[str, str | tuple[str, ...]]:
    """Returns the keys that the installed vLLM takes in ``--kv-transfer-config``."""
    _, version = host.version_of(*VLLM_DISTRIBUTIONS) or ("", "")
    release = release_of(version)
    if release == (0, 31):
        return {**_KEYS, **_KEYS_OF_0_31}
    return _KEYS if release and release < (0, 36) else {**_KEYS, "enable_kv_checksum": _TRUTH}


def transfer_config(host: Host, plan: EnginePlan) -> Finding:
    """Checks that vLLM accepts ``--kv-transfer-config``, and then runs umbp."""
    if plan.transfer is not None:
        for finding in _transfer_failures(host, plan, plan.transfer):
            return finding
    for misspelt in plan.file.misspelt_flags():
        return warn(misspelt, "write its full name; vLLM refuses flags that it does not know")
    if plan.file.flaw:
        what, _, advice = plan.file.flaw.rpartition("; ")
        return warn(what, advice)
    if plan.transfer is None:
        return skip("not given: pass all of --kv-transfer-config")
    return ok("vLLM knows all keys of --kv-transfer-config")


def _transfer_failures(host: Host, plan: EnginePlan, own: Mapping[str, Any]) -> Iterator[Finding]:
    whole, known = plan.file.transfer, transfer_keys(host)
    yield from _key_failures(whole, known)
    if own is not whole:
        for inner in whole[EXTRA]["connectors"]:
            if not isinstance(inner, Mapping):
                yield fail(f"connectors lists {shown(inner)}, expected an object")
                return
            yield from _key_failures(inner, known)
            if "engine_id" in inner:
                advice = f'move it beside "kv_connector": "{SEVERAL}"'
                yield fail("vLLM takes no engine_id in the list of connectors", advice)
            if not inner.get("kv_connector"):
                what = "one of the connectors has no kv_connector, so vLLM refuses the list"
                yield fail(what, "give it the name of its connector, or remove it")
    for name in sorted(whole.keys() & _WHOLE_NUMBERS):
        if (value := whole[name]) is not None and not _WHOLE.fullmatch(str(value).strip()):
            yield fail(f"{name} is {shown(value)}, which vLLM refuses", "write a whole number")
    if leftover := leftover_module(own):
        yield fail(*leftover)
    if (module := own.get("kv_connector_module_path")) not in _MODULES and (
        str(module).partition(".")[0] in ("umbp", "") or not host.has_module(str(module))
    ):
        yield fail(f"kv_connector_module_path is {module!r}, which has no connector", "remove it")
    for flag in plan.file.flags:
        name = flag.replace("-", "_")
        if name in known or name in _option_names() - {"log_level"}:
            parent = "kv-transfer-config" if name in known else EXTRA
            yield fail(f"{name} is not a flag of vLLM", f"indent it below {parent}")


def _key_failures(
    transfer: Mapping[str, Any], known: Mapping[str, str | tuple[str, ...]]
) -> Iterator[Finding]:
    for name, value in transfer.items():
        if name not in known:
            near = difflib.get_close_matches(str(name), known, n=1, cutoff=0.75)
            advice = f"did you mean {near[0]}?" if near else "remove it"
            if name in _option_names():
                advice = f"it is an option of umbp: move it into {EXTRA}"
            yield fail(f"vLLM takes no key {name!r} beside kv_connector", advice)
        elif not _fits(value, kind := known[name]) and (
            value is not None or name not in _MAY_BE_NULL
        ):
            expected = kind if isinstance(kind, str) else " or ".join(kind)
            yield fail(f"{name} is {shown(value)}, and vLLM expects {expected}")
    if "kv_role" not in transfer:
        yield fail(f"{transfer.get('kv_connector')} has no kv_role", 'set "kv_role": "kv_both"')


def _fits(value: object, kind: str | tuple[str, ...]) -> bool:
    if isinstance(kind, tuple):
        return value in kind
    if kind in (_TEXT, _OBJECT):
        return isinstance(value, str if kind == _TEXT else Mapping)
    try:
        (float if kind == _NUMBER else parse_bool)(str(value))
    except ValueError:
        return False
    return True


def _option_names() -> set[str]:
    """Returns the options of the connector and of umbp's own backends."""
    own = [one.name for one in installed_backends() if one.distribution == "umbp"]
    types: list[type] = [ConnectorOptions, *(find_backend(name).options_type for name in own)]
    return {row.name for one in types for row in option_rows(one)}


def start(host: Host, plan: EnginePlan) -> Finding:
    """Runs the checks that the engine runs before it loads the model."""
    try:
        check_engine(engine_config(host, plan), kv_copies=plan.kv_copies)
    except UmbpError as error:
        return fail(one_line(error))
    except ImportError as error:
        return skip(f"needs {error.name}")
    return ok("passes the engine's own checks")


def engine_config(host: Host, plan: EnginePlan) -> SimpleNamespace:
    """Returns those settings of ``VllmConfig`` that ``check_engine`` reads."""
    file, flags = plan.file, plan.file.flags
    options = {**plan.raw, "socket_dir": str(plan.socket_directory(host.environment).parent)}
    return SimpleNamespace(
        kv_transfer_config=SimpleNamespace(engine_id="doctor", kv_connector_extra_config=options),
        kv_events_config=SimpleNamespace(enable_kv_cache_events=plan.has_kv_events),
        weight_transfer_config=file.section("weight-transfer-config"),
        model_config=SimpleNamespace(enable_sleep_mode=file.is_on("enable-sleep-mode", False)),
        cache_config=SimpleNamespace(
            enable_prefix_caching=file.is_on("enable-prefix-caching", True),
            prefix_caching_hash_algo=plan.hash_algorithm,
        ),
        parallel_config=SimpleNamespace(
            world_size=plan.rank_count,
            pipeline_parallel_size=file.count("pipeline-parallel-size"),
            nnodes=file.count("nnodes"),
            nnodes_within_dp=plan.hosts,
            data_parallel_index=0,
            data_parallel_size_local=plan.local_engines,
            data_parallel_backend=flags.get("data-parallel-backend"),
            distributed_executor_backend=flags.get("distributed-executor-backend"),
        ),
    )
