# SPDX-License-Identifier: Apache-2.0
"""Recognizes LMCache's settings, and says what replaces them. docs/migrate.md shows this table.

umbp translates none of them, because LMCache keeps most of its configuration in a server's flags,
in a file or in variables. No message shows a value, because a store's URL may hold a password.
"""

from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

from umbp.connector.advice import FROM_LMCACHE, Advice
from umbp.connector.vllm_compat.listed import CONNECTOR
from umbp.options import DEFAULT_WHERE, show_value

_PREFIX: Final = "lmcache."
_VARIABLE_PREFIX: Final = "LMCACHE_"
_FILE_VARIABLE: Final = "LMCACHE_CONFIG_FILE"
_MODULE: Final = "kv_connector_module_path"
_NOTHING: Final = "set nothing"

REPLACEMENTS: Final = {
    "max_local_cpu_size": "set total_capacity_bytes to that many GiB times the number of ranks",
    "local_disk": "set disk_path to a new folder",
    "max_local_disk_size": "set disk_capacity_bytes to that many GiB times the number of ranks",
    "mp.host mp.port mp.server_urls": (
        'run umbp serve shared, and set "backend": "shared" and address'
    ),
    "mp.autostart*": 'set "backend": "shared" and capacity_bytes',
    "save_decode_cache mp.save_decode_cache": "set save_decode_cache",
    "mp.lazy_offload": "set lazy_offload",
    "lookup_timeout_ms": "set lookup_timeout_ms",
    "local_cpu_use_hugepages": "set use_hugepages",
    "numa_mode": "set numa_node",
    "enable_kv_events": "give vLLM --kv-events-config",
    "pre_caching_hash_algorithm": "give vLLM --prefix-caching-hash-algo",
    "max_offload_tokens skip_save": "send max_offload_tokens in a request's kv_transfer_params",
    "remote_url": (
        "set store_url to a shared folder or an S3 bucket, and store_capacity_bytes, as umbp has "
        "no other kind of store"
    ),
    "enable_p2p p2p_* enable_controller controller_*": (
        "use sticky routing, store_url, or backend distributed with RDMA"
    ),
    "enable_pd pd_* nixl_* transfer_channel": "run NixlConnector beside umbp",
    "enable_blending blend_* remote_serde use_gds gds_*": "set nothing, as umbp lacks this feature",
    "chunk_size local_cpu cache_policy use_layerwise enable_async_loading save_unfull_chunk "
    "discard_partial_chunks use_native lmcache_*": _NOTHING,
}
"""What to do in place of each group of LMCache's options, which may also begin with "lmcache."."""

_OWN_OPTIONS: Final = (
    *("total_capacity_bytes", "capacity_bytes", "disk_path", "store_url"),
    *("backend", "address"),
)
"""The options of umbp with which a user who leaves LMCache begins."""


def replacements(names: Iterable[object]) -> str:
    """Returns the advice on what replaces each option of LMCache in ``names``, or "" for none."""
    groups: dict[str, list[str]] = {}
    for name in map(str, names):
        if fix := _replacement(name):
            groups.setdefault(fix, []).append(show_value(name))
    return "; ".join(f"for {' and '.join(group)}, {fix}" for fix, group in groups.items())


def _replacement(name: str) -> str:
    plain = name.removeprefix(_PREFIX)
    for patterns, fix in REPLACEMENTS.items():
        if any(fnmatchcase(plain, pattern) for pattern in patterns.split()):
            return fix
    return "" if plain == name else _NOTHING


def steps_from_lmcache(transfer: object) -> str:
    """Returns the steps that replace LMCache's connector with umbp, as one line of advice.

    ``transfer`` is a ``--kv-transfer-config``. The result is "" if it has no connector of LMCache.
    """
    for entry in filter(_is_lmcache, _entries(transfer)):
        steps = [f'in place of {entry.get("kv_connector")}, set "kv_connector": "{CONNECTOR}"']
        if entry.get(_MODULE):
            steps.append(f"remove {_MODULE}")
        return "; ".join(filter(None, [*steps, replacements(_options(entry)), FROM_LMCACHE]))
    return ""


def leftover_module(transfer: object) -> Advice | None:
    """Returns the advice for a connector of umbp that still has the path of LMCache's module."""
    for entry in _entries(transfer):
        module = entry.get(_MODULE)
        if entry.get("kv_connector") == CONNECTOR and str(module).partition(".")[0] == "lmcache":
            what = f"{_MODULE} is {show_value(module)}, which is LMCache's and has no {CONNECTOR}"
            return Advice(what, f"remove it; {FROM_LMCACHE}")
    return None


def leftover_name(transfer: object) -> Advice | None:
    """Returns the advice for a connector that has umbp's options, but still LMCache's name."""
    for entry in filter(_is_lmcache, _entries(transfer)):
        if own := [name for name in _OWN_OPTIONS if name in _options(entry)]:
            what = f"option {own[0]} is umbp's, but this engine runs LMCache and not umbp"
            return Advice(what, steps_from_lmcache(entry))
    return None


def leftover_variables(transfer: object, environment: Mapping[str, str]) -> list[str]:
    """Returns the variables that configure LMCache, unless a connector of LMCache reads them."""
    if any(map(_is_lmcache, _entries(transfer))):
        return []
    return sorted(
        name
        for name in environment
        if name.startswith(_VARIABLE_PREFIX)
        and (name == _FILE_VARIABLE or _replacement(name.removeprefix(_VARIABLE_PREFIX).lower()))
    )


def _entries(transfer: object) -> Iterator[Mapping[str, Any]]:
    """Yields a ``--kv-transfer-config`` and all connectors in it, which may be malformed."""
    entry = transfer if isinstance(transfer, Mapping) else getattr(transfer, "__dict__", {})
    yield entry
    listed = _options(entry).get("connectors")
    for inner in listed if isinstance(listed, list | tuple) else ():
        yield from _entries(inner)


def _options(entry: Mapping[str, Any]) -> Mapping[str, Any]:
    options = entry.get(DEFAULT_WHERE)
    return options if isinstance(options, Mapping) else {}


def _is_lmcache(entry: Mapping[str, Any]) -> bool:
    return "lmcache" in str(entry.get("kv_connector")).lower()
