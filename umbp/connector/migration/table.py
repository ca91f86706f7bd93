# SPDX-License-Identifier: Apache-2.0
"""What each option of vLLM's connectors means in umbp. docs/migrate.md has the renamed ones."""

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

import attrs

from umbp.backends.job_runner import TRANSFER_THREADS_MAX
from umbp.utils.values import parse_bool, parse_count, parse_size


@attrs.frozen
class Same:
    """Another connector's option that umbp calls ``name``. ``convert`` gives umbp's value.

    With a backend that lacks the option, it is an error, or only a warning if it ``tunes``.
    """

    name: str
    convert: Callable[[Any], Any] = lambda value: value
    tunes: bool = False


@attrs.frozen
class Tuning:
    """An option that only tuned the other connector. umbp ignores it; ``reason`` says why."""

    reason: str


@attrs.frozen
class Lacking:
    """An option that umbp refuses, because it lacks the ``feature``."""

    feature: str
    advice: str = "remove it"


@attrs.frozen
class ByValue:
    """Another connector's option whose meaning depends on its value in lower case.

    A meaning of None says that umbp behaves so anyway. Unlisted values mean ``otherwise``.
    """

    meanings: Mapping[str, "Meaning | None"]
    otherwise: "Meaning"


Meaning: TypeAlias = Same | Tuning | Lacking | ByValue

TIERS: Final = "secondary_tiers"
"""The option that lists vLLM's tiers. The table has a tier's keys as ``secondary_tiers.KEY``."""


def _whole(size: Any) -> Any:
    return int(size) if isinstance(size, float) else size  # Scripts multiply GiB by 2 ** 30.


def times(count: int, size: Any) -> int:
    """Returns ``count`` times ``size`` in bytes. ``size`` is a number, or a text such as "4GiB"."""
    return count * parse_size(str(_whole(size)))


def _address(path: Any) -> Any:
    return f"unix://{path}" if str(path).startswith("/") else path


def _threads(count: Any) -> int:
    return min(parse_count(str(count)), TRANSFER_THREADS_MAX)


def _if_true(meaning: Meaning) -> ByValue:
    return ByValue(dict.fromkeys(("false", "no", "off", "0")), meaning)


_HUGE_PAGES: Final = Same("use_hugepages", lambda _: True, tunes=True)
_LARGER_PAGES: Final = Lacking("huge pages of another size than 2 MiB")
_PRIVATE: Final = Tuning("the pool is in private memory")
_LAYERS: Final = Tuning("option load_overlap decides whether loads overlap with compute")
_CHUNKS: Final = Tuning("umbp stores vLLM's blocks one by one")
_ADMISSION: Final = Tuning("option eviction_policy decides which KV stays")
_ONLY_PREEMPTED: Final = Tuning("umbp stores all requests, and option lazy_offload does so later")
_AT_START: Final = Tuning("umbp makes the pool while the engine starts")
_DISK: Final = Tuning("umbp reads and writes its disk or store in its own way")
_EVENTS: Final = Tuning("umbp announces its blocks with their tokens, if KV events are on")
_NODE: Final = Tuning("umbp sets up MORI's node itself")
_DIRECT: Final = Lacking("copies between GPU and disk", "use options disk_path and its capacity")
_PLUGIN: Final = Lacking("way to run the plugins of another connector")

TABLE: Final[Mapping[str, Meaning]] = {
    # UMBPStoreConnector
    "mode": Same("backend"),
    "endpoint": Same("address", _address),
    "lookup_dir": Same("socket_dir"),
    "num_workers": Same("transfer_threads", _threads, tunes=True),
    "dram_numa_node": ByValue({"-1": None}, Same("numa_node", tunes=True)),
    "dram_prefault": Same("prefault", tunes=True),
    "dram_use_hugepages": _if_true(Same("use_hugepages", tunes=True)),
    "dram_hugepage_size": ByValue({str(2 << 20): None}, _LARGER_PAGES),
    "dram_high_watermark": Same("high_watermark", tunes=True),
    "dram_low_watermark": Same("low_watermark", tunes=True),
    "dram_page_size": Same("page_size_bytes", tunes=True),
    "ranged_scratch_size": Same("ranged_scratch_bytes", tunes=True),
    "dram_use_shared_memory": _if_true(_PRIVATE),
    "dram_shm_name": _PRIVATE,
    "lookup_instance": Tuning("umbp itself tells the engines of a host apart"),
    "lookup_workers": Tuning("umbp has its own threads for lookups"),
    "lazy_offload_max_blocks": Tuning("umbp itself finds how far ahead it must store"),
    "kv_event_max_objects": _EVENTS,
    "enable_partial_hash_hits": Tuning("hits follow vLLM's --prefix-match-unit"),
    "layerwise_load": _LAYERS,
    "layerwise_load_stages": _LAYERS,
    "node_id": _NODE,
    "local_first": _NODE,
    "ranged_locality_prefetch": _NODE,
    "staging_buffer_size": _NODE,
    "backend_policy_path": Lacking("tiers inside MORI"),
    "rebuild_sliding_window": _if_true(
        Lacking("approximate rebuilding of sliding windows", "remove it, and umbp stores them")
    ),
    # OffloadingConnector
    "cpu_bytes_to_use": Same("total_capacity_bytes", _whole),
    "offload_prompt_only": Same("save_decode_cache", lambda only: not parse_bool(str(only))),
    "access_mode": ByValue(
        {"readwrite": None, "write": Same("enable_lookup", lambda _: False)},
        Lacking("such mode", 'to store nothing, set "kv_role": "kv_consumer" instead'),
    ),
    "spec_name": ByValue(
        {"cpuoffloadingspec": None, "tieringoffloadingspec": None, "fsoffloadingspec": _DIRECT},
        _PLUGIN,
    ),
    "store_trigger": ByValue(
        {"on_compute": None, "on_preemption": _ONLY_PREEMPTED},
        Lacking("such trigger", 'write "on_compute", or remove it'),
    ),
    "block_size": _CHUNKS,
    "blocks_per_chunk": _CHUNKS,
    "store_threshold": _ADMISSION,
    "max_tracker_size": _ADMISSION,
    "self_describing_kv_events": _EVENTS,
    "sync_load_budget_bytes": _LAYERS,
    "async_init": _AT_START,
    "async_init_pin_pace": _AT_START,
    "tier_poll_interval_s": _DISK,
    "backpressure": _DISK,
    "canonical_layout": _if_true(Lacking("KV that engines of different parallel sizes share")),
    "spec_module_path": _PLUGIN,
    "cache_policy_module_path": _PLUGIN,
    **dict.fromkeys(("root_dir", "fs_backend", "fs_backend_module_path"), _DIRECT),
    **dict.fromkeys(("fs_index_size", "gds_max_io_threads"), _DIRECT),
    f"{TIERS}.type": ByValue(
        {"fs": None}, Lacking("tier but a folder or an S3 bucket", "remove this tier")
    ),
    f"{TIERS}.module_path": _PLUGIN,
    f"{TIERS}.root_dir": Same("disk_path"),  # Or store_url: see translation.py.
    f"{TIERS}.access_mode": ByValue(
        {"readwrite": None}, Lacking("tier that is only read or only written")
    ),
    f"{TIERS}.n_read_threads": _DISK,
    f"{TIERS}.n_write_threads": _DISK,
    f"{TIERS}.backpressure": _DISK,
    f"{TIERS}.enable_kv_events": _EVENTS,
    f"{TIERS}.locality": _EVENTS,
    # SimpleCPUOffloadConnector, which has cpu_bytes_to_use, too
    "cpu_bytes_to_use_per_rank": Same("capacity_bytes", _whole),
    "kv_offload_backend": ByValue(
        {"cpu": None, "disk": None}, Lacking("such place for KV", 'write "cpu" or "disk"')
    ),
    "cpu_hugepage_block_size": ByValue(
        {"none": None, "2mb": _HUGE_PAGES, str(2 << 20): _HUGE_PAGES}, _LARGER_PAGES
    ),
    "canonical_kv": _if_true(Tuning("the backend tells vLLM whether its KV is canonical")),
    "num_cpu_blocks": Tuning("umbp takes the size of its pool from total_capacity_bytes"),
    "disk_buffer_slots": _DISK,
    "use_page_cache": _DISK,
    "enable_cross_layers_blocks": Tuning("umbp takes any layout of KV memory"),
}
