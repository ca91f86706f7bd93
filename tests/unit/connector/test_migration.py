# SPDX-License-Identifier: Apache-2.0
"""The configurations in the manuals and tests of vLLM's own connectors work under umbp's name."""

import json
import re
from pathlib import Path

import attrs
import pytest
from doctor_findings import assert_found, found
from fake_host import healthy_host

from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector.migration.table import TABLE, TIERS, Same
from umbp.connector.migration.translation import TRANSLATED_NAMES
from umbp.connector.start.config import own_options, read_options
from umbp.connector.start.ranks import compare_ranks
from umbp.doctor.plan import read_plan
from umbp.errors import ConfigError
from umbp.options import option

MIB, GIB, RANKS = 1 << 20, 1 << 30, 8
CPU, TOTAL = {"cpu_bytes_to_use": GIB}, {"total_capacity_bytes": GIB}
EACH = {"capacity_bytes": GIB}
TIERED = CPU | {"spec_name": "TieringOffloadingSpec"}
FS = {"type": "fs", "root_dir": "/mnt/kv"}
DISK = {"kv_offload_backend": "disk", "disk_path": "/mnt/kv"}
MODE, EMBEDDED = {"mode": "embedded"} | EACH, {"backend": "embedded"} | EACH
SERVER = {"mode": "standalone", "endpoint": "/run/kv/node.grpc.sock"}
STANDALONE = {"backend": "standalone", "address": "unix:///run/kv/node.grpc.sock"}
SHARED = {"backend": "shared"}
NODE = {"master_address": "127.0.0.1:15558", "peer_service_port": 17100} | EACH
MASTER = {"mode": "distributed", "trust_network": True} | NODE
DISTRIBUTED = {
    "backend": "distributed",
    "trust_network": True,
    "io_engine_host": "127.0.0.1",
} | NODE


def on_disk(size):
    return {"disk_path": "/mnt/kv", "disk_capacity_bytes": size}


def in_store(url="file:///mnt/kv"):
    return {"store_url": url, "store_capacity_bytes": GIB}


def obj(**config):
    config = {"bucket": "kv", "endpoint_override": "me:hush@127.0.0.1:9", **config}
    return {"type": "obj", "store_config": config}


def named(*names):
    return dict.fromkeys(names, 2)


# What a user of vLLM has written, what it means, and a word of each warning.
STARTS = [
    # OffloadingConnector
    (CPU, TOTAL, ""),
    ({"cpu_bytes_to_use": 0.1 * GIB}, {"total_capacity_bytes": 107374182}, ""),
    ({"cpu_bytes_to_use": "1073741824"}, TOTAL, ""),
    (CPU | {"block_size": 64}, TOTAL, "block_size"),
    (CPU | {"blocks_per_chunk": 8, "store_threshold": 2}, TOTAL, "blocks_per store_threshold"),
    (CPU | {"spec_name": "CPUOffloadingSpec", "access_mode": "readwrite"}, TOTAL, ""),
    (CPU | {"access_mode": "write"}, TOTAL | {"enable_lookup": False}, ""),
    (CPU | {"offload_prompt_only": True}, TOTAL | {"save_decode_cache": False}, ""),
    (CPU | {"offload_prompt_only": False}, TOTAL | {"save_decode_cache": True}, ""),
    (CPU | {"eviction_policy": "lru"}, TOTAL | {"eviction_policy": "lru"}, "lru"),
    (TOTAL | {"eviction_policy": "lru"}, TOTAL | {"eviction_policy": "lru"}, ""),
    (CPU | {"eviction_policy": "arc"}, TOTAL, "eviction_policy"),
    (CPU | {"canonical_layout": False, "spec_module_path": None}, TOTAL, ""),
    (CPU | named("max_tracker_size", "sync_load_budget_bytes"), TOTAL, "max_tracker sync_load"),
    (CPU | {"async_init": True, "async_init_pin_pace": 2.0}, TOTAL, "async_init pin_pace"),
    (CPU | {"self_describing_kv_events": True}, TOTAL, "self_describing"),
    (CPU | {"store_trigger": "on_compute"}, TOTAL, ""),
    (CPU | {"store_trigger": "on_preemption"}, TOTAL, "store_trigger"),
    (TIERED | {TIERS: []}, TOTAL, ""),
    (TIERED | {TIERS: [FS]}, TOTAL | on_disk(100 * GIB), "store_capacity disk_capacity"),
    (TIERED | {TIERS: [FS], "disk_capacity_bytes": GIB}, TOTAL | on_disk(GIB), "place"),
    (TIERED | {TIERS: [FS], "store_capacity_bytes": GIB}, TOTAL | in_store(), ""),
    (
        TIERED | {TIERS: [FS | {"root_dir": "kv 1%"}], "store_capacity_bytes": GIB},
        TOTAL | in_store(f"file://{Path.cwd()}/kv 1%25"),
        "",
    ),
    (TIERED | {TIERS: [FS]} | in_store("/other"), TOTAL | in_store("/other"), "root_dir"),
    (
        TIERED | {TIERS: [FS | named("n_read_threads", "n_write_threads")]} | on_disk(GIB),
        TOTAL | on_disk(GIB),
        "n_read_threads n_write_threads",
    ),
    (
        TIERED
        | {"tier_poll_interval_s": 0, "backpressure": {"policy": "drop"}}
        | {TIERS: [FS | {"enable_kv_events": True, "locality": "LOCAL", "backpressure": {}}]},
        TOTAL | on_disk(100 * GIB),
        "holds tier_poll backpressure enable_kv_events locality backpressure limit",
    ),
    # SimpleCPUOffloadConnector
    (CPU | {"lazy_offload": True}, TOTAL | {"lazy_offload": True}, ""),
    ({"cpu_bytes_to_use_per_rank": GIB, "enable_cross_layers_blocks": "true"}, EACH, "cross"),
    ({"cpu_bytes_to_use": 99 * GIB, "cpu_bytes_to_use_per_rank": GIB}, EACH, ""),
    ({"lazy_offload": True}, {"lazy_offload": True}, ""),
    ({"num_cpu_blocks": 1000}, {}, "num_cpu_blocks"),
    (DISK, on_disk(RANKS * 100 * GIB), ""),
    (
        CPU | DISK | {"disk_capacity_bytes": GIB, "use_page_cache": True, "disk_buffer_slots": 4},
        TOTAL | on_disk(RANKS * GIB),
        "use_page_cache disk_buffer_slots",
    ),
    (CPU | on_disk(GIB) | {"kv_offload_backend": "cpu"}, TOTAL, "disk_path disk_capacity_bytes"),
    (CPU | {"cpu_hugepage_block_size": "2MB"}, TOTAL | {"use_hugepages": None}, ""),
    (CPU | {"cpu_hugepage_block_size": "none"}, TOTAL, ""),
    (CPU | {"canonical_kv": True}, TOTAL, "canonical_kv"),
    (CPU | {"canonical_kv": False}, TOTAL, ""),
    # UMBPStoreConnector
    ({"mode": "embedded"}, {"backend": "embedded"}, ""),
    (MODE | {"lookup_dir": "/tmp/kv"}, EMBEDDED | {"socket_dir": "/tmp/kv"}, ""),
    (MODE | {"key_namespace": "auto"}, EMBEDDED, ""),
    (MODE | {"key_namespace": "v2"}, EMBEDDED | {"key_namespace": "v2"}, ""),
    (MODE | {"num_workers": 32}, EMBEDDED | {"transfer_threads": 16}, ""),
    (MODE | {"rebuild_sliding_window": False, "dram_numa_node": -1}, EMBEDDED, ""),
    (
        MODE | {"dram_high_watermark": 0.75},
        EMBEDDED | {"high_watermark": 0.75, "low_watermark": 0.7},
        "",
    ),
    (
        MODE
        | {"dram_high_watermark": 0.75, "dram_low_watermark": 0.5, "dram_numa_node": 1}
        | {"dram_use_hugepages": True, "dram_hugepage_size": 2 * MIB, "dram_prefault": True}
        | {"dram_use_shared_memory": False, "dram_shm_name": "kv"},
        EMBEDDED
        | {"high_watermark": 0.75, "low_watermark": 0.5, "numa_node": 1}
        | {"use_hugepages": True, "prefault": True},
        "dram_shm_name",
    ),
    (MODE | {"dram_hugepage_size": "2MiB", "dram_numa_node": -1.0}, EMBEDDED, ""),
    (MODE | {"lookup_instance": "second"}, EMBEDDED, "lookup_instance"),
    (MODE | {"dram_use_shared_memory": True}, EMBEDDED, "dram_use_shared_memory"),
    (
        MODE | {"lazy_offload": True} | named("lazy_offload_max_blocks", "lookup_workers"),
        EMBEDDED | {"lazy_offload": True},
        "max_blocks lookup_workers",
    ),
    (
        MODE | {"enable_partial_hash_hits": True, "kv_event_max_objects": 9},
        EMBEDDED,
        "partial_hash max_objects",
    ),
    (
        MODE | {"load_async": False, "layerwise_load": True, "layerwise_load_stages": 4},
        EMBEDDED | {"load_async": False},
        "layerwise_load stages",
    ),
    (EACH | {"dram_numa_node": 0, "dram_low_watermark": 0.5}, EACH | {"numa_node": 0}, "low_water"),
    (SERVER | {"startup_timeout_ms": 60000}, STANDALONE | {"startup_timeout_ms": 60000}, ""),
    (SERVER | {"endpoint": STANDALONE["address"]}, STANDALONE, ""),
    (
        SERVER | EACH | {"auto_start": True, "dram_prefault": True},
        STANDALONE | EACH | {"auto_start": True},
        "dram_prefault",
    ),
    (MASTER | {"dram_use_hugepages": True}, DISTRIBUTED | {"use_hugepages": True}, ""),
    (MASTER | {"io_engine_host": ""}, DISTRIBUTED | {"io_engine_host": ""}, ""),
    (
        MASTER
        | {"node_address": "127.0.0.2", "io_engine_port": 17200, "num_workers": 2}
        | {"dram_page_size": MIB, "ranged_scratch_size": 16 * MIB},
        DISTRIBUTED
        | {"node_address": "127.0.0.2", "io_engine_host": "127.0.0.2", "io_engine_port": 17200}
        | {"transfer_threads": 2, "page_size_bytes": MIB, "ranged_scratch_bytes": 16 * MIB},
        "",
    ),
    (
        MASTER | named("node_id", "local_first", "ranged_locality_prefetch", "staging_buffer_size"),
        DISTRIBUTED,
        "node_id local_first locality staging",
    ),
    # Both kinds of names
    (CPU | {"total_capacity_bytes": "1GiB"} | on_disk(GIB), TOTAL | on_disk(GIB), ""),
    (MODE | EMBEDDED, EMBEDDED, ""),
    # One pool for the engines of a host
    (SHARED | CPU | {"eviction_policy": "lru"}, SHARED | EACH, "total"),
    (SHARED | CPU | {"eviction_policy": "arc"}, SHARED | EACH, "total eviction_policy"),
    (
        SHARED | CPU | {"cpu_bytes_to_use_per_rank": "1GiB"},
        SHARED | {"capacity_bytes": RANKS * GIB},
        "per_rank",
    ),
    (SHARED | TIERED | {TIERS: [FS]}, SHARED | EACH | on_disk(100 * GIB), "total host limit"),
    (
        SHARED | TIERED | {TIERS: [FS], "store_capacity_bytes": GIB},
        SHARED | EACH | in_store(),
        "total",
    ),
    (SHARED | DISK, SHARED | on_disk(RANKS * 100 * GIB), ""),
    (
        SHARED | {"endpoint": "/run/kv/pool.sock", "num_workers": 2, "dram_numa_node": 0},
        SHARED | {"address": "unix:///run/kv/pool.sock", "transfer_threads": 2},
        "dram_numa_node",
    ),
]

REFUSED = [
    (TIERED | {TIERS: [FS], "canonical_layout": True}, "canonical_layout .* parallel sizes"),
    (TIERED | {TIERS: [FS, {"type": "p2p", "port": 5710}]}, "'p2p', .* no tier but a folder"),
    (TIERED | {TIERS: [{"type": "obj", "store_config": {"secret_key": "hush"}}]}, "'obj'"),
    (
        TIERED | {TIERS: [obj(access_key="hush", secret_key="hush") | {"prefix": "a/b"}]},
        'to "s3://kv/a/b" .* AWS_ENDPOINT_URL; .* AWS_ACCESS_KEY_ID; .* AWS_SECRET_ACCESS_KEY$',
    ),
    (TIERED | {TIERS: [FS, obj(region="eu")]}, '"s3://kv" .* AWS_REGION; .*credentials=instance'),
    (TIERED | {TIERS: [obj(bucket="me:hush@kv")]}, '"s3://bucket/prefix"'),
    (TIERED | {TIERS: [{"type": "obj", "store_config": "hush"}]}, '"s3://bucket/prefix"'),
    (TIERED | {TIERS: [obj(connection_string="hush") | {"client": "nixl-azure-blob"}]}, "an S3"),
    (TIERED | {TIERS: [FS]} | in_store("s3://me:hush@kv"), "store_url is unusable"),
    (
        TIERED | {TIERS: [FS | {"root_dir": 1}], "store_capacity_bytes": GIB},
        "stands for .*root_dir",
    ),
    (
        TIERED | {TIERS: [FS], "store_capacity_bytes": GIB, "disk_capacity_bytes": GIB},
        "disk_capacity_bytes",
    ),
    (TIERED | {TIERS: [{"type": "example", "custom_param": 67}]}, "'example'"),
    (TIERED | {TIERS: [{"type": "Mine", "module_path": "my.tier"}]}, "'Mine'"),
    (TIERED | {TIERS: [FS | {"module_path": "my.tier"}]}, "module_path .* plugins"),
    (TIERED | {TIERS: [FS | {"access_mode": "read"}]}, "only read"),
    (TIERED | {TIERS: [FS | {"mount_key": "hush"}]}, "mount_key is set, .* no such option"),
    (CPU | {"store_trigger": "on_idle"}, "'on_idle', .* no such trigger"),
    (TIERED | {TIERS: [FS, FS]}, "lists 2 disks"),
    (TIERED | {TIERS: [{"type": "fs"}]}, "without root_dir"),
    (TIERED | {TIERS: "fs"}, "is not a list of objects"),
    (CPU | {"access_mode": "read"}, "kv_consumer"),
    (CPU | {"spec_name": "Mine", "spec_module_path": "my.spec"}, "spec_name .* plugins"),
    (CPU | {"eviction_policy": "Mine", "cache_policy_module_path": "my"}, "cache_pol.* plugins"),
    (
        {"spec_name": "FSOffloadingSpec", "root_dir": "/mnt/kv"}
        | named("fs_backend", "fs_backend_module_path", "fs_index_size", "gds_max_io_threads"),
        "copies between GPU and disk",
    ),
    (CPU | {"cpu_hugepage_block_size": "1GB"}, "huge pages of another size"),
    (MODE | {"dram_hugepage_size": GIB}, "huge pages of another size"),
    (SERVER | {"rebuild_sliding_window": True}, "rebuilding of sliding windows"),
    (SERVER | {"load_async": False}, "load_async is false, but .* another process"),
    (MASTER | {"backend_policy_path": "tiers.json"}, "tiers inside MORI"),
    ({"mode": "distributed"} | NODE, "trust_network is false"),
    # Mistakes and contradictions
    ({"kv_offload_backend": "disk"}, "needs disk_path"),
    ({"kv_offload_backend": "tape"}, 'write "cpu" or "disk"'),
    ({"mode": "embeded"}, r"did you mean embedded.*\(backend stands for mode\)"),
    ({"cpu_bytes_to_use": "much"}, "option cpu_bytes_to_use is unusable text, expected"),
    ({"cpu_bytes_to_use": float("inf")}, "option cpu_bytes_to_use is inf, expected"),
    ({"num_workers": 0}, "option num_workers is 0, expected"),
    ({"offload_prompt_only": "maybe"}, "option offload_prompt_only is unusable text, expected"),
    (SERVER | {"endpoint": "tcp://127.0.0.1:1"}, r"Unix socket \(address stands for endpoint\)"),
    (SERVER | CPU, "cpu_bytes_to_use is set, but .* this backend does not have"),
    (CPU | {"total_capacity_bytes": "2GiB"}, "cpu_bytes_to_use .* contradicts .* total_capacity"),
    (CPU | EACH, r"remove one of them \(total_capacity_bytes stands for cpu_bytes_to_use\)"),
    (MODE | {"backend": "memory"}, "mode is 'embedded', which contradicts option backend"),
    ({"offload_prompt_only": True, "save_decode_cache": True}, "contradicts"),
    (SHARED | TOTAL, "total_capacity_bytes is .* write its size as option capacity_bytes"),
    (SHARED | CPU | {"capacity_bytes": "2GiB"}, "cpu_bytes_to_use .* contradicts .* capacity"),
    (SHARED | {"cpu_bytes_to_use_per_rank": "much"}, "per_rank is unusable text, expected"),
]


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    return healthy_host(tmp_path_factory.mktemp("host"))


@pytest.fixture(autouse=True)
def no_host_address(monkeypatch):
    monkeypatch.delenv("VLLM_HOST_IP", raising=False)


@pytest.mark.slow
@pytest.mark.parametrize(("theirs", "ours", "words"), STARTS)
def test_a_configuration_keeps_its_meaning(theirs, ours, words):
    before = json.dumps(theirs)
    assert read_options(theirs, rank_count=RANKS) == read_options(ours)
    assert json.dumps(theirs) == before
    translation = own_options(theirs, rank_count=RANKS)
    assert translation.options == ours
    for word, difference in zip(words.split(), translation.differences, strict=True):
        assert word in "; ".join(difference)


@pytest.mark.slow
@pytest.mark.parametrize(("theirs", "ours", "words"), STARTS)
def test_the_doctor_reads_it_as_the_engine_does(theirs, ours, words, host):
    how = {"ranks": RANKS // 2, "pp_size": 2}
    assert read_plan(theirs, **how).checked == read_plan(ours, **how).works
    level, text = found("options", host, theirs, **how)
    assert level == ("warn" if words else "ok")
    assert all(word in text for word in words.split())


def test_the_doctor_does_not_advise_lru(host):
    text = found("options", host, CPU | {"eviction_policy": "lru"})[1]
    assert f"write the options as {json.dumps(TOTAL)}; delete option eviction_policy" in text


def test_the_doctor_asks_for_no_size(host):
    assert_found(found("options", host, {"kv_connector": "UMBPConnector"}), "ok", "defaults")
    assert found("options", host, {})[0] == "ok"


@pytest.mark.parametrize(("theirs", "pattern"), REFUSED)
def test_a_refusal_is_one_line_with_the_cause(theirs, pattern):
    with pytest.raises(ConfigError, match=pattern) as refused:
        read_options(theirs)
    assert not re.search("\n|hush", str(refused.value))
    assert read_plan(theirs).problem == str(refused.value)


def test_every_name_is_tried_here_and_shown_in_the_manual_if_umbp_renames_it():
    tried = json.dumps([row[0] for row in (*STARTS, *REFUSED)])
    page = (Path(__file__).parents[3] / "docs/migrate.md").read_text(encoding="utf-8")
    meanings = {name.rpartition(".")[2]: meaning for name, meaning in TABLE.items()}
    assert [name for name in meanings if f'"{name}"' not in tried] == []
    renamed = [name for name, one in meanings.items() if isinstance(one, Same)]
    assert [name for name in renamed if f"`{name}`" not in page] == []


def test_the_log_shows_only_a_url_that_cannot_hold_a_password():
    def shown(url):
        return own_options(CPU | in_store(url)).shown_options["store_url"]

    assert (shown("s3://kv/a"), shown("redis://me:hush@kv")) == ("s3://kv/a", "hidden")


def test_a_node_has_vllms_address_of_the_host(monkeypatch):
    monkeypatch.setenv("VLLM_HOST_IP", "127.0.0.3")
    options = read_options(MASTER)[2]
    assert (options.node_address, options.io_engine_host) == ("127.0.0.3", "127.0.0.3")


@pytest.mark.parametrize(
    "ours", [{}, {"key_namespace": "auto"} | on_disk(GIB), DISTRIBUTED | {"io_engine_host": ""}]
)
def test_umbps_own_options_stay_as_they_are(ours):
    translation = own_options(ours, rank_count=RANKS)
    assert (translation.options, translation.is_translated) == (ours, False)


def test_a_backend_keeps_its_own_options_whatever_their_names():
    fields = {name: option("", help="Its own.") for name in TRANSLATED_NAMES}
    kind = attrs.make_class("Options", fields, bases=(MemoryOptions,), frozen=True)
    kind.__annotations__ = dict.fromkeys(TRANSLATED_NAMES, str)
    backend = type("Other", (MemoryBackend,), {"options_type": kind})
    given = dict.fromkeys(TRANSLATED_NAMES, "x")
    options = read_options({"backend": "other", **given}, lambda _: backend)[2]
    assert {name: getattr(options, name) for name in given} == given


def test_nodes_are_compared_by_what_their_options_mean():
    def nodes(*extras):
        return [{"kv_connector": "UMBPConnector", "kv_connector_extra_config": e} for e in extras]

    compare_ranks(nodes(MODE, EMBEDDED))
    with pytest.raises(ConfigError, match="rank 1 has backend 'embedded', but rank 0 has backend"):
        compare_ranks(nodes(CPU, MODE))
