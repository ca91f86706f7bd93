# SPDX-License-Identifier: Apache-2.0
"""The doctor and vLLM read the same file, and agree on what is wrong with it."""

import contextlib
import copy
import dataclasses
import json
import os
from pathlib import Path

import pytest
import vllm
import yaml
from vllm.config import KVTransferConfig, set_current_vllm_config
from vllm.engine.arg_utils import AsyncEngineArgs, EngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser

from umbp.backends.base import WorkerSite
from umbp.backends.memory import MemoryBackend
from umbp.cli.main import main
from umbp.connector.advice import RULES
from umbp.connector.reporting.report_files import ReportFiles
from umbp.connector.start import private_pools
from umbp.connector.start.config import read_options
from umbp.connector.start.support import recomputes_failed_loads, warn_of_random_hashes
from umbp.connector.vllm_compat.listed import listed_connectors
from umbp.doctor.config_file import ConfigFile
from umbp.doctor.engine import transfer_keys
from umbp.doctor.host import Host, Probed
from umbp.doctor.probe import probe

pytestmark = pytest.mark.slow

EXTRA = "kv_connector_extra_config"
MODEL = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "torch_dtype": "bfloat16",
}


def umbp(**options):
    extra = {"total_capacity_bytes": "64MiB", **options}
    return {"kv_connector": "UMBPConnector", "kv_role": "kv_both", EXTRA: extra}


def disk(path, **options):
    return umbp(**{"disk_path": path, "disk_capacity_bytes": "1Gi", **options})


def shared(**options):
    return umbp() | {EXTRA: {"backend": "shared", "capacity_bytes": "64MiB", **options}}


def several(inner, **extra):
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        EXTRA: {"connectors": [inner], **extra},
    }


STORE = {"store_url": "~/new", "store_capacity_bytes": "1GiB"}
OUR_MODULE = {"kv_connector_module_path": "umbp.connector"}
GOOD = [
    umbp(),
    umbp(total_capacity_bytes="64Mi", lazy_offload="True", timeout_ms="30s", key_namespace=2026),
    umbp(total_capacity_bytes=64e6, lookup_instance="a"),
    umbp(report_dir="~/new"),
    umbp() | {"kv_connector_module_path": "umbp.connector", "engine_id": None, "kv_port": "1"},
    disk("~/new"),
    disk("~/open"),
    disk("~/link"),
    several(umbp()),
    json.dumps(umbp(key_namespace="1G")).replace('"64MiB"', "64M"),
]
BAD = [
    (umbp() | {"total_capacity_bytes": "2GiB"}, "total_capacity_bytes"),
    (umbp() | {"kv_connector_extra": {}}, "kv_connector_extra"),
    (umbp() | {"kv_role": "both"}, "kv_role"),
    ({"kv_connector": "UMBPConnector"}, "kv_role"),
    (umbp() | {"kv_load_failure_policy": "retry"}, "kv_load_failure_policy"),
    (umbp() | {"engine_id": 1}, "engine_id"),
    (umbp() | {"kv_port": "first"}, "kv_port"),
    (umbp() | {"kv_connector": "UMBPStoreConnector"} | OUR_MODULE, '"UMBPConnector"'),
    (several(umbp() | {"kv_connector": "UMBPStoreConnector"} | OUR_MODULE), '"UMBPConnector"'),
    (umbp(use_shared_memory=True), "use_shared_memory"),
    (umbp() | {EXTRA: None}, EXTRA),
    (umbp() | {"kv_connector_module_path": "umpb.connector"}, "umpb"),
    (umbp() | {"kv_connector_module_path": "lmcache.integration.vllm"}, "#from-lmcache"),
    (several(umbp() | {"kv_connector_module_path": "lmcache.integration.vllm"}), "#from-lmcache"),
    (umbp(**{"lmcache.mp.port": 5555}), "#from-lmcache"),
    (umbp(kv_role="kv_both"), "move it beside kv_connector"),
    (umbp(capacity="2GiB"), "did you mean capacity_bytes"),
    (umbp(total_capacity_bytes=32), "holds no KV"),
    (umbp(total_capacity_bytes="1Pi"), "at most"),
    (umbp(backend="standalone"), "no option 'total_capacity_bytes'"),
    (umbp(backend="shared"), "as option capacity_bytes"),
    (shared(capacity_bytes=32), "holds no KV"),
    (shared(capacity_bytes="1Pi"), "at most"),
    (shared(address="tcp://127.0.0.1:1"), "address"),
    (shared(address="unix://" + "/x" * 60), "address"),
    (shared(load_async=False), "load_async"),
    (shared(disk_path="~/file", disk_capacity_bytes="1Gi"), "disk_path"),
    (umbp(backend="distributed"), "master_address"),
    (umbp(numa_node=999), "numa_node"),
    (umbp(report_dir="~/no/parent"), "report_dir"),
    (umbp(report_dir="~/open"), "/open/umbp-private"),
    (umbp(report_dir="~/file"), "report_dir"),
    (umbp(socket_dir="~/missing"), "socket_dir"),
    (umbp(socket_dir="~/" + "x" * 100), "shorter socket_dir"),
    (disk("~/file"), "disk_path"),
    (disk("~/file/inside"), "disk_path"),
    (disk("~/new", disk_capacity_bytes=500), "disk_capacity_bytes"),
    (disk("~/new", load_async=False), "load_async"),
    (several(umbp(report_dir="~/no/parent")), "report_dir"),
    (several(umbp() | {"backend": "memory"}), "backend"),
]
CASES = [
    *((transfer, {}, None) for transfer in GOOD),
    *((transfer, {}, cause) for transfer, cause in BAD),
    (disk("~/new"), {"prefix_caching_hash_algo": "xxhash"}, None),
    (umbp(), {"pipeline-parallel-size": 2}, None),
    (shared(), {"prefix_caching_hash_algo": "xxhash"}, "PYTHONHASHSEED"),
    (umbp(**STORE), {"prefix_caching_hash_algo": "xxhash"}, "PYTHONHASHSEED"),
    (
        umbp(),
        {"tensor-parallel-size": 2, "distributed-executor-backend": "external_launcher"},
        "torchrun",
    ),
    (umbp(), {"no-enable-prefix-caching": True}, "--enable-prefix-caching"),
    (umbp(), {"kv_role": "kv_both"}, "role"),
    (umbp(total_capacity_bytes="100KiB"), {"tensor-parallel-size": 2}, "holds no KV"),
    (umbp(lazy_offload=True), {"kv-events-config": {"enable_kv_cache_events": True}}, "KV events"),
]


@pytest.fixture(scope="module")
def parser():
    return AsyncEngineArgs.add_cli_args(FlexibleArgumentParser())


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    from umbp.connector import plugin

    # vLLM loads plugins once, and may have done so before it imported EngineArgs.
    monkeypatch.setattr(EngineArgs, "create_engine_config", EngineArgs.create_engine_config)
    plugin.register()
    monkeypatch.setattr(os, "environ", os.environ.copy())  # vLLM sets variables.
    os.environ.setdefault("VLLM_CACHE_ROOT", vllm.envs.VLLM_CACHE_ROOT)
    os.environ["HOME"] = str(tmp_path)
    os.environ.pop("PYTHONHASHSEED", None)
    # A probe would load PyTorch in a new process for each case.
    facts = {"version": "2", "hip": None, "cuda": None, "devices": 0}
    monkeypatch.setattr(Host, "probe", lambda *_: Probed(facts))
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o755)
    (tmp_path / "link").symlink_to("open")
    (tmp_path / "file").touch()
    (tmp_path / "config.json").write_text(json.dumps(MODEL))
    return tmp_path


def open_as_after_loading(transfer):
    """Opens what an engine opens only after it has loaded the weights."""
    own = transfer[EXTRA].get("connectors", [transfer])[0]
    options, backend, backend_options = read_options(own[EXTRA])
    backend.open_epoch(backend_options)
    site = WorkerSite(
        rank=0,
        rank_count=1,
        device_type="cpu",
        device_index=None,
        instance="a",
        transfer_timeout_ms=1000,
    )
    backend.open_worker(backend_options, site).close(5)
    if options.report_dir:
        ReportFiles(Path(options.report_dir), "a")


@pytest.mark.xslow
@pytest.mark.parametrize(("transfer", "flags", "cause"), CASES)
def test_doctor_and_engine_agree(parser, home, capsys, transfer, flags, cause):
    file = home / "vllm.yaml"
    settings = {"model": str(home), "skip-tokenizer-init": True, "kv-transfer-config": transfer}
    file.write_text(yaml.safe_dump(settings | flags))
    before = set(home.rglob("*"))
    status = main(["doctor", "--json", "--config", str(file)])
    failures = [
        one for one in json.loads(capsys.readouterr().out)["findings"] if one["level"] == "fail"
    ]
    assert set(home.rglob("*")) == before

    def configure():
        return EngineArgs.from_cli_args(
            parser.parse_args(["--config", str(file)])
        ).create_engine_config()

    if cause is None:
        assert (status, failures) == (0, [])
        open_as_after_loading(vars(configure().kv_transfer_config))
    else:
        assert status == 1
        assert cause in str(failures)
        with pytest.raises((SystemExit, ValueError, ImportError)) as refusal:
            configure()
        assert cause in str(refusal.value) + capsys.readouterr().err.partition("error: ")[2]


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("umbp.json", json.dumps(umbp()[EXTRA]), "kv_connector is missing"),
        ("umbp.yaml", yaml.safe_dump(umbp()[EXTRA]), "kv_connector is missing"),
        ("umbp.yaml", yaml.safe_dump(umbp()), "takes only JSON"),
        ("umbp.json", json.dumps({"kv-transfer-config": umbp()}), "end in .yaml"),
        ("vllm.txt", yaml.safe_dump({"kv-transfer-config": umbp()}), "end in .yaml"),
        ("umbp.json", json.dumps(umbp() | {"kv_port": 1.5}), "whole number"),
        ("umbp.json", json.dumps(umbp() | {"kv_port": "1e3"}), "whole number"),
        ("umbp.json", json.dumps(umbp() | {"kv_port": 1e3}), ""),
        ("umbp.yaml", json.dumps(umbp()), ""),
        ("vllm.yml", json.dumps({"kv-transfer-config": umbp()}), ""),
    ],
)
def test_the_doctor_warns_of_a_file_that_vllm_takes_in_no_way(
    parser, home, capsys, name, text, words
):
    (file := home / name).write_text(text)
    is_taken = False
    for arguments in (["--kv-transfer-config", text], ["--config", str(file)]):
        with contextlib.suppress(SystemExit, ValueError):
            is_taken |= parser.parse_args(arguments).kv_transfer_config is not None
    capsys.readouterr()
    is_failure = words == "whole number"
    assert main(["doctor", "--json", "--config", str(file)]) == is_failure
    warnings = [
        one
        for one in json.loads(capsys.readouterr().out)["findings"]
        if one["level"] in ("warn", "fail") and one["subject"] in ("connector", "configuration")
    ]
    assert (is_taken, not warnings, words in str(warnings)) == (not words, not words, True)


def test_the_doctor_fails_for_a_listed_connector_without_a_name(home, capsys):
    transfer = several(umbp())
    transfer[EXTRA]["connectors"].append({"kv_role": "kv_both"})
    assert main(["doctor", "--config", json.dumps(transfer)]) == 1
    assert "has no kv_connector" in capsys.readouterr().out


def write(home, transfer, flags=()):
    settings = {"model": str(home), "skip-tokenizer-init": True, "kv-transfer-config": transfer}
    (home / "vllm.yaml").write_text(yaml.safe_dump(settings | dict(flags)))
    return str(home / "vllm.yaml")


def of_the_doctor(config, capsys):
    """Returns the line of each finding that comes from one of the engine's rules."""
    main(["doctor", "--json", "--config", config])
    return {
        one["subject"]: f"{one['what']}; {one['advice']}"
        for one in json.loads(capsys.readouterr().out)["findings"]
        if one["subject"] in RULES and one["level"] in ("warn", "fail")
    }


def of_the_engine(parser, file, caplog):
    """Returns what a server warns of, as far as it needs no model."""
    arguments = AsyncEngineArgs.from_cli_args(parser.parse_args(["--config", file]))
    config = arguments.create_engine_config()
    for one in listed_connectors(transfer := config.kv_transfer_config):
        if one.is_ours:
            options, backend, backend_options = read_options(one.options)
            if backend.is_lasting(backend_options):
                warn_of_random_hashes(config)
            own = copy.copy(config)
            own.kv_transfer_config = KVTransferConfig(**umbp()) if one.depth else transfer
            with set_current_vllm_config(config):
                recomputes_failed_loads(own, keeps_policy=options.keep_load_failure_policy)
    # A set, because the fixture may register the plugin a second time.
    return {one.getMessage() for one in caplog.records if one.name.startswith("umbp")}


GRACE = {"shutdown-timeout": 10}
TWO, XXHASH = {"data-parallel-size": 2}, {"prefix-caching-hash-algo": "xxhash"}
RECOMPUTE = {"kv_load_failure_policy": "recompute"}
WARNINGS = [
    (umbp(), {}, {}, []),
    (disk("~/new"), GRACE, {}, []),
    (disk("~/new"), {}, {"VLLM_WORKER_SHUTDOWN_TIMEOUT_SECONDS": "30"}, []),
    (disk("~/new"), {}, {}, ["shutdown"]),
    (umbp(**STORE), {}, {}, ["shutdown"]),
    (disk("~/new"), {"shutdown_timeout": "0"}, {}, ["shutdown"]),
    (several(disk("~/new")), {}, {}, ["shutdown"]),
    (several(umbp(keep_load_failure_policy=True)), {}, {}, []),
    (several(umbp(), total_capacity_bytes="2GiB") | RECOMPUTE, {}, {}, ["MultiConnector"]),
    (umbp(), {"kv-offloading-size": 4}, {}, ["offloading flag"]),
    (umbp(), {"kv-offloading-backend": "lmcache"}, {}, []),
    (umbp(), {}, {"LMCACHE_MAX_LOCAL_CPU_SIZE": "5"}, ["LMCache"]),
    (umbp(), {"disable-log-stats": False}, {"VLLM_USE_RUST_FRONTEND": "0"}, []),
    (umbp(), {"disable_log_stats": True}, {}, ["metrics"]),
    (umbp(), {}, {"VLLM_USE_RUST_FRONTEND": "1"}, ["frontend"]),
    (umbp(), {}, {"VLLM_DISABLE_REQUEST_ID_RANDOMIZATION": "1"}, []),
    (umbp() | {"kv_role": "kv_producer"}, {}, {}, []),
    (umbp() | {"kv_role": "kv_consumer"}, {}, {}, ["kv_role"]),
    (umbp(), {"prefix-caching-hash-algo": "xxhash"}, {}, []),
    (disk("~/new"), GRACE | {"prefix-caching-hash-algo": "xxhash"}, {}, ["block hashes"]),
    (disk("~/new"), GRACE | {"prefix-caching-hash-algo": "xxhash"}, {"PYTHONHASHSEED": "0"}, []),
    (umbp(), TWO, {}, ["data parallelism"]),
    (several(umbp()) | RECOMPUTE, TWO, {}, ["data parallelism"]),
    (umbp(), TWO | XXHASH, {"PYTHONHASHSEED": "0"}, ["data parallelism"]),
    (shared(), TWO, {}, []),
    (umbp(), TWO | {"data-parallel-size-local": 1}, {}, []),
    # Backend shared would refuse these engines.
    (umbp(), TWO | XXHASH, {}, []),
    (umbp(load_async=False), TWO, {}, []),
    (umbp(), TWO | {"weight-transfer-config": {"backend": "nccl"}}, {}, []),
]


@pytest.mark.xslow
@pytest.mark.parametrize(("transfer", "flags", "variables", "subjects"), WARNINGS)
def test_doctor_and_engine_warn_alike(
    parser, home, capsys, caplog, transfer, flags, variables, subjects
):
    os.environ.update(variables)
    file = write(home, transfer, flags)
    warnings = of_the_doctor(file, capsys)
    assert sorted(warnings) == subjects
    assert of_the_engine(parser, file, caplog) == set(warnings.values())


@pytest.mark.parametrize(
    "flags",
    [
        {"enable-sleep-mode": True},
        {"data-parallel-backend": "ray"},
        {"tensor-parallel-size": 2, "nnodes": 4},
        {"data-parallel-rank": 1},
        {"data-parallel-size-local": 2, "data-parallel-multi-port-external-lb": True},
    ],
)
def test_a_shared_pool_is_not_advised_where_it_cannot_work_or_may_not_help(home, capsys, flags):
    assert of_the_doctor(write(home, umbp(), TWO | flags), capsys) == {}


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"total_capacity_bytes": "64MiB", "prefault": True}, {"capacity_bytes": "192MiB"}),
        (
            {"cpu_bytes_to_use_per_rank": 1 << 20, "key_namespace": "a", "eviction_policy": "lru"},
            {"capacity_bytes": "6MiB", "key_namespace": "a"},
        ),
        (
            disk("~/new")[EXTRA],
            {"capacity_bytes": "192MiB", "disk_capacity_bytes": "3GiB"},
        ),
        ({"total_capacity_bytes": "64MiB", **STORE}, {"capacity_bytes": "192MiB", **STORE}),
    ],
)
def test_the_advised_options_keep_the_size_and_end_the_warning(
    parser, home, capsys, caplog, options, expected
):
    flags = GRACE | {"data-parallel-size": 3, "tensor-parallel-size": 2}
    (line,) = of_the_doctor(write(home, umbp() | {EXTRA: options}, flags), capsys).values()
    advised = json.loads(line[line.index("{") : line.index("}") + 1])
    path = {"disk_path": f"{home}/new"} if "disk_path" in options else {}
    assert advised == {"backend": "shared", **expected, **path}
    assert ("read that KV from the store" in line) == ("store_url" in options)
    assert (f"umbp disk {home}/new/umbp-uid{os.geteuid()} --remove" in line) == bool(path)
    file = write(home, umbp() | {EXTRA: advised}, flags)
    assert of_the_engine(parser, file, caplog) == set()
    assert of_the_doctor(file, capsys) == {}


def test_the_shared_backend_of_another_package_is_not_advised(home, capsys, monkeypatch):
    class Theirs(MemoryBackend):
        pass

    monkeypatch.setattr(private_pools, "find_backend", lambda _: Theirs)
    assert of_the_doctor(write(home, umbp(), TWO), capsys) == {}


def test_only_the_process_that_starts_the_api_servers_advises_a_shared_pool(parser, home, caplog):
    arguments = parser.parse_args(["--config", write(home, umbp(), TWO)])
    advises = []
    for rank in (-1, 0, 1):
        caplog.clear()
        engine = AsyncEngineArgs.from_cli_args(arguments)
        engine._api_process_count, engine._api_process_rank = 2, rank
        engine.create_engine_config()
        advises.append('"backend": "shared"' in caplog.text)
    assert advises == [True, False, False]


def test_no_flag_is_missed_where_the_doctor_cannot_see_it_or_rocm_waits(home, capsys, monkeypatch):
    assert of_the_doctor(json.dumps(disk("~/new")), capsys) == {}
    facts = {"version": "2", "hip": "7.0", "cuda": None, "devices": 0}
    monkeypatch.setattr(Host, "probe", lambda *_: Probed(facts))
    assert of_the_doctor(write(home, disk("~/new")), capsys) == {}


@pytest.mark.parametrize(
    ("name", "subjects"),
    [
        ("vllm.v1.core.sched.async_scheduler.AsyncScheduler", []),
        ("vllm.v1.core.sched.interface.SchedulerInterface", ["scheduler"]),
    ],
)
def test_the_doctor_looks_at_the_class_of_the_scheduler(home, capsys, monkeypatch, name, subjects):
    faked = Host.probe
    monkeypatch.setattr(
        Host, "probe", lambda host, what: Probed(probe(what)) if name in what else faked(host, what)
    )
    assert list(of_the_doctor(write(home, umbp(), {"scheduler-cls": name}), capsys)) == subjects
    beside = several(umbp()) | RECOMPUTE
    beside["kv_connector_extra_config"]["connectors"] = [umbp(), {"kv_connector": "NixlConnector"}]
    for transfer, flags in ((umbp(), {"enable-fault-tolerance": True}), (beside, {})):
        found = of_the_doctor(write(home, transfer, flags | {"scheduler-cls": name}), capsys)
        assert ("stores and loads nothing" in found.get("scheduler", "")) == bool(subjects)


def test_every_rule_of_the_engine_is_tried_on_the_doctor():
    tried = {subject for *_, subjects in WARNINGS for subject in subjects}
    of_a_model = {"load mode", "answers"}  # In test_model_sizes.py.
    assert tried | {"scheduler"} | of_a_model == RULES.keys()


def test_a_misspelt_flag_is_named_and_no_flag_of_vllm_is(parser, home, capsys):
    flags = dict.fromkeys(name[2:] for name in parser._option_string_actions)
    similar = ConfigFile({}, flags).misspelt_flags()
    assert not similar, f"vLLM has added flags that the doctor takes for misspelt ones: {similar}"
    file = home / "vllm.yaml"
    file.write_text(yaml.safe_dump({"tensor-paralel-size": 2, "kv-transfer-config": umbp()}))
    main(["doctor", "--config", str(file)])
    assert "tensor-paralel-size; did you mean tensor-parallel-size?" in capsys.readouterr().out


def test_the_doctor_knows_the_keys_of_this_vllm():
    known = set(transfer_keys(Host()))
    keys = {one.name for one in dataclasses.fields(KVTransferConfig)}
    assert known <= keys
    assert keys <= known, f"vLLM has added keys that umbp/doctor/engine.py lacks: {keys - known}"
