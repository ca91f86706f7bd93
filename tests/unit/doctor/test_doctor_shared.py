# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor`` with backend ``shared``, also beside a real server."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
import torch
from doctor_findings import assert_found, found
from fake_host import GIB, NO_GPU, healthy_host

from umbp.cli.main import main
from umbp.doctor import copy_paths
from umbp.doctor.host import Host, Probed
from umbp.machine.finding import Level

pytestmark = pytest.mark.slow

SHARED = {"backend": "shared"}


@pytest.fixture
def host(tmp_path):
    return healthy_host(tmp_path / "root")


@pytest.fixture(autouse=True)
def temporary(monkeypatch, tmp_path_factory):
    """The folder for temporary files. It is short enough for sockets."""
    tmp_path_factory.getbasetemp()  # pytest must not make its own folder in this one.
    with tempfile.TemporaryDirectory() as name:
        monkeypatch.setattr(tempfile, "tempdir", name)
        yield Path(name)


@pytest.fixture(scope="module")
def served():
    """The address, the disk and the process of ``umbp serve shared``."""
    with tempfile.TemporaryDirectory() as name:
        address, disk = f"unix://{name}/pool.sock", f"{name}/kv"
        flags = ["--address", address, "--capacity-bytes", "64MiB"]
        flags += ["--disk-path", disk, "--disk-capacity-bytes", "256MiB"]
        command = [sys.executable, "-m", "umbp", "serve", "shared", *flags]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as server:
            try:
                assert any(b"serves" in line for line in server.stdout)
                yield SHARED | {"address": address}, disk, server
            finally:
                server.terminate()


def processes_with(folder):
    commands = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            commands.append(path.read_bytes())
    return [one for one in commands if os.fsencode(folder) in one]


def test_the_capacity_counts_once_for_all_engines_and_ranks(host):
    how = {"dp_size": 8, "ranks": 2}
    small, large = (SHARED | {"capacity_bytes": size * GIB} for size in (4, 40))
    assert_found(found("host memory", host, small, **how), "ok", "pools take 4 GiB")
    assert_found(
        found("host memory", host, large, **how), "fail", "capacity_bytes is 40", "at most"
    )
    host.write("proc/meminfo", f"MemTotal: {64 << 20} kB\nMemAvailable: {3 << 20} kB")
    assert_found(found("host memory", host, small), "fail", "capacity_bytes is 4 GiB", "at most")


def test_the_memory_of_a_running_server_may_be_that_of_this_model(host, temporary):
    (folder := temporary / f"umbp-{os.getuid()}").mkdir(mode=0o700)
    with socket.create_server(str(folder / "shared-0.sock"), family=socket.AF_UNIX):
        for size, level in ((40, "warn"), (80, "fail")):
            assert_found(found("host memory", host, SHARED | {"capacity_bytes": size * GIB}), level)


def test_the_disk_counts_once_for_all_engines(host, tmp_path):
    disk = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 2 * GIB}
    assert "take up to 2 GiB" in found("disk", host, SHARED | disk, dp_size=8)[1]


@pytest.mark.parametrize(
    ("gpus", "level"), [({}, "ok"), ({"devices": 2}, "warn"), ({"devices": 1, "hip": "7"}, "warn")]
)
def test_the_doctor_says_that_each_rank_page_locks_the_pool(host, gpus, level):
    host.torch = Probed(NO_GPU | gpus)
    words = "the whole pool", "no host with several GPUs", "ROCm"
    assert_found(found("page locking", host, SHARED), level, *words)
    assert_found(found("page locking", host, SHARED, ranks=2), level, "its own share")
    assert_found(found("page locking", host, {}), "skip")


def test_numa_advice_names_no_option_that_the_backend_lacks(host):
    host.write("sys/devices/system/node/node1/meminfo", "")
    host.add_gpu("0000:01:00.0", 1)
    assert_found(found("NUMA", host, SHARED), "ok", "numactl --preferred=1")
    host.add_gpu("0000:02:00.0", 0)
    assert_found(found("NUMA", host, SHARED), "ok", "numactl --interleave=all")


def test_one_role_is_enough_and_lookups_need_their_sockets(host, temporary):
    transfer = {"kv_connector": "UMBPConnector", "kv_connector_extra_config": SHARED}
    assert_found(found("kv_role", host, transfer | {"kv_role": "kv_consumer"}), "ok")
    assert_found(found("lookup sockets", host, SHARED), "ok", str(temporary))
    assert_found(found("block hashes", host, SHARED, hash_algorithm="xxhash"), "fail")


def test_a_missing_server_fails_only_if_the_engine_starts_none(host, temporary):
    options = SHARED | {"address": f"unix://{temporary}/pool.sock"}
    assert_found(found("server", host, options), "fail", "umbp serve shared --address unix://")
    assert_found(found("server", host, options | {"capacity_bytes": GIB}), "ok", "starts one")
    assert_found(found("server", host, SHARED), "ok", "starts one")
    with socket.create_server(f"{temporary}/pool.sock", family=socket.AF_UNIX):
        assert_found(found("server", host, options), "fail", "not a server of backend shared")


def test_a_running_server_has_the_memory_and_the_disk(host, served):
    options, disk, server = served
    assert_found(found("server", host, options), "ok", f"process {server.pid}", "64 MiB", disk)
    assert_found(found("host memory", host, options), "ok", "its server has 64 MiB")
    assert "take up to 256 MiB" in found("disk", host, options)[1]
    own = options | {"capacity_bytes": "64MiB"}
    assert_found(found("server", host, own), "warn", "the options ask for")
    own |= {"disk_path": disk, "disk_capacity_bytes": "256MiB"}
    assert_found(found("server", host, own), "ok")
    assert_found(found("server", host, own | {"capacity_bytes": GIB}), "warn", "ask for 1 GiB")


def test_the_engine_need_not_see_the_disk_of_its_server(host, served):
    options, disk, _ = served
    Path(disk).rename(f"{disk}.away")
    try:
        assert_found(found("server", host, options), "ok")
        assert_found(found("disk", host, options), "skip", "beside the server")
        assert not Path(disk).exists()
    finally:
        Path(f"{disk}.away").rename(disk)


def test_page_tables_count_for_each_rank_of_each_engine(host, served):
    host.write("proc/meminfo", f"MemTotal: {3000 << 20} kB\nMemAvailable: {2060 << 20} kB")
    large = SHARED | {"capacity_bytes": "2TiB"}
    assert_found(found("host memory", host, large), "warn", "page tables up to 4 GiB")
    assert_found(found("host memory", host, large, dp_size=8), "fail", "page tables up to 32 GiB")
    assert_found(found("host memory", host, served[0], ranks=8), "ok", "tables take up to 1 MiB")


def test_an_engine_needs_no_time_at_shutdown_for_the_disk_of_a_lasting_server(
    served, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr(Host, "probe", lambda *_: Probed(NO_GPU))
    options, disk, _ = served
    own = {"capacity_bytes": "64MiB", "disk_path": disk, "disk_capacity_bytes": "256MiB"}
    for extra, warns in ((options, False), (options | own, True)):
        transfer = {"kv_connector": "UMBPConnector", "kv_role": "kv_both"}
        flags = {"kv-transfer-config": transfer | {"kv_connector_extra_config": extra}}
        (tmp_path / "vllm.yaml").write_text(json.dumps(flags))
        assert main(["doctor", "--config", str(tmp_path / "vllm.yaml")]) == 0
        assert ("--shutdown-timeout" in capsys.readouterr().out) == warns


def test_the_doctor_advises_a_shared_pool_and_leaves_nothing(temporary, capsys, monkeypatch):
    monkeypatch.setattr(Host, "probe", lambda *_: Probed(NO_GPU))
    for backend, advises in (("memory", True), ("shared", False)):
        config = json.dumps({"backend": backend, "capacity_bytes": "64MiB"})
        assert main(["doctor", "--config", config, "--data-parallel-size", "8"]) == 0
        assert ('"capacity_bytes": "512MiB"' in capsys.readouterr().out) == advises
    assert not list(temporary.iterdir())


def test_the_copies_are_checked_with_a_server_that_ends_and_not_with_a_running_one(
    served, temporary
):
    options, *_ = served
    *_, finding = copy_paths.examine(options, torch.device("cpu"))
    assert finding.level is Level.OK, finding
    assert "overlapped load" in finding.what
    assert not list(temporary.iterdir())
    # A server opens the sockets of its pools when its first engine joins.
    assert not Path(options["address"].removeprefix("unix://") + ".0").exists()
    give_up_s = time.monotonic() + 60
    while processes_with(temporary):
        assert time.monotonic() < give_up_s
        time.sleep(0.1)
