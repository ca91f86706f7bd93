# SPDX-License-Identifier: Apache-2.0
"""The options of backend ``shared``, and the flags of ``umbp serve shared``."""

import os
import signal
import sys
from pathlib import Path

import pytest
from cli_calls import usage_error
from disk_rig import BLOCK, prompt
from waiting import PATIENCE_S

from umbp.backends.base import HostSite
from umbp.backends.shared import SharedPoolBackend
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.server import PoolServer
from umbp.cli.main import main
from umbp.connector.start.config import check_backend
from umbp.errors import ConfigError
from umbp.machine import limits
from umbp.options import parse_options

AT = "unix:///run/umbp/pool"
EIGHT_ENGINES = HostSite(rank_count=1, engine_count=8)


@pytest.mark.parametrize(
    ("raw", "problem"),
    [
        ({"address": "tcp://localhost:1"}, "expected unix:///absolute/path"),
        ({"address": "unix://pool"}, "expected unix:///absolute/path"),
        ({"address": "unix:///run/umbp/"}, "expected unix:///absolute/path"),
        ({"address": "unix:///" + "a" * 103}, "1 bytes longer than a Unix socket's path may be"),
        ({"capacity_bytes": 32}, "capacity_bytes is 32 bytes, which holds no KV"),
        ({"disk_path": "/kv"}, "needs option disk_capacity_bytes"),
        ({"disk_capacity_bytes": "1TiB"}, "needs option disk_path"),
        ({"disk_path": "/kv", "disk_capacity_bytes": 500}, "500 bytes, which holds no KV"),
        ({"address": AT, "disk_path": "/kv"}, "give `umbp serve shared` the flag --disk-path"),
        ({"address": AT, "disk_write_bytes_per_s": 9}, "the flag --disk-write-bytes-per-s"),
    ],
)
def test_a_wrong_option_gets_its_cure_even_where_no_worker_runs(raw, problem):
    def check():
        (options,) = parse_options(raw, SharedOptions)
        check_backend(SharedPoolBackend, options, HostSite(rank_count=1, has_workers=False))

    with pytest.raises(ConfigError, match=problem):
        check()


def test_the_capacity_counts_once_for_a_host_and_not_again_while_its_server_runs(host, monkeypatch):
    options = SharedOptions(capacity_bytes=64 * BLOCK)

    def check(total, available):
        monkeypatch.setattr(limits, "memory_limits", lambda: limits.MemoryLimits(total, available))
        check_backend(SharedPoolBackend, options, EIGHT_ENGINES)

    check(100 * BLOCK, 64 * BLOCK)
    with pytest.raises(ConfigError, match="is 1 MiB, but 64 KiB are available; set it to at most"):
        check(100 * BLOCK, 4 * BLOCK)
    assert not list(host.folder.iterdir())
    host.rank(options)
    check(100 * BLOCK, 4 * BLOCK)
    with pytest.raises(ConfigError, match="this machine has 512 KiB in all"):
        check(32 * BLOCK, 4 * BLOCK)


def test_an_engine_says_why_its_server_cannot_start(host, monkeypatch):
    with pytest.raises(
        ConfigError, match=r"^option capacity_bytes is 1024 TiB, but this machine has"
    ):
        host.rank(host.options((1 << 50) // BLOCK))
    monkeypatch.setattr(sys, "executable", "/no/python")
    with pytest.raises(ConfigError, match=r"no server has started .* ends with: .*/no/python"):
        host.rank()


def test_a_relative_disk_path_means_the_engines_working_directory(host, monkeypatch):
    monkeypatch.chdir(host.folder)
    host.rank(host.options(disk_path="kv", disk_capacity_bytes=64 * BLOCK)).write(prompt(1))
    assert list(host.folder.glob("kv/*/dp0-rank0/*.data"))


def test_the_command_takes_its_memory_at_once_and_outlives_its_engines(host):
    server = host.serve(64 << 20)
    files = Path(f"/proc/{server.pid}/fd").iterdir()
    (memory,) = (one for one in files if os.readlink(one).startswith("/memfd:umbp "))
    assert memory.stat().st_blocks * 512 == 64 << 20
    assert "libtorch" not in Path(f"/proc/{server.pid}/maps").read_text()
    first = host.rank(host.options(None))
    first.store(prompt(1))
    first.close()
    assert host.rank(host.options(None)).restore(prompt(1)) == 16
    server.send_signal(signal.SIGINT)
    assert server.wait(PATIENCE_S) == 0
    assert not host.address.path.exists()


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (["--capacity-bytes=32"], "--capacity-bytes is 32 bytes, which holds no KV"),
        (["--capacity-bytes=0"], "--capacity-bytes is 0"),
        (["--capacity-bytes=1024TiB"], "in all; set it to at most"),
        (["--disk-path=/kv"], "--disk-path is '/kv' and needs --disk-capacity-bytes"),
        (["--store-url=/kv"], "--store-url needs --store-capacity-bytes"),
        (["--store-capacity-bytes=1GiB"], "--store-capacity-bytes is 1 GiB and needs --store-url"),
        (["--store-url=/kv", "--disk-path=/kv"], "--store-url and --disk-path are both set"),
        (["--address=pool"], "--address is unusable, expected unix:///"),
        (["--disk-write-bytes-per-s=0GiB/s"], "--disk-write-bytes-per-s is 0, expected at least 1"),
        (["--capacity-bytes=4GiB/s"], "Invalid value for '--capacity-bytes'"),
    ],
)
def test_a_wrong_flag_gets_one_line_and_leaves_nothing(host, capsys, flags, problem):
    usual = [f"--address={host.address}", "--capacity-bytes=1MiB"]
    assert problem in usage_error(capsys, "serve", "shared", *usual, *flags)
    assert not list(host.folder.iterdir())


def test_a_bucket_without_its_library_is_a_wrong_flag(host, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)
    flags = ["--capacity-bytes=1MiB", "--store-url=s3://kv", "--store-capacity-bytes=1GiB"]
    assert "extra s3" in usage_error(capsys, "serve", "shared", f"--address={host.address}", *flags)
    assert not list(host.folder.iterdir())


def test_a_second_server_leaves_the_first_alone(host, capsys):
    server = host.serve()
    flags = [f"--address={host.address}", "--capacity-bytes=2MiB"]
    assert main(["serve", "shared", *flags]) == 1
    assert f"process {server.pid} has" in capsys.readouterr().err
    assert host.options(None).find_server().capacity_bytes == 64 * BLOCK


@pytest.mark.parametrize("kind", ["shared", "standalone"])
def test_only_what_cannot_pass_by_itself_has_status_2(host, capsys, monkeypatch, kind):
    monkeypatch.setattr(limits, "memory_limits", lambda: limits.MemoryLimits(100 << 20, 26 << 20))

    def serve(size, folder=host.folder):
        flags = [f"--address=unix://{folder}/a.grpc.sock", f"--capacity-bytes={size}"]
        return main(["serve", kind, *flags]), capsys.readouterr().err

    status, said = serve("64MiB")
    assert (status, said.count("\n")) == (1, 1)
    assert "only 26 MiB are available now" in said
    assert "at most" not in said
    assert serve("1MiB", host.folder / "not/mounted")[0] == 1
    assert serve("101MiB")[0] == 2
    host.folder.chmod(0o755)
    assert serve("1MiB")[0] == 2


def test_the_first_server_of_a_host_starts_without_its_volume(host):
    host.serve(**host.disk() | {"disk_path": host.folder / "not/mounted"})
    rank = host.rank(host.options(None))
    rank.store(prompt(1))
    assert rank.restore(prompt(1)) == 16
    assert not (host.folder / "not").exists()


def test_only_a_server_that_follows_another_waits_for_memory(host, monkeypatch):
    settings = host.options().own_settings()

    def start(*available):
        limit = (limits.MemoryLimits(100 * BLOCK, blocks * BLOCK) for blocks in available)
        monkeypatch.setattr(limits, "memory_limits", lambda: next(limit))
        PoolServer(host.address, settings, outlives_engines=True).close()

    with pytest.raises(ConfigError, match="64 KiB are available"):
        start(4)
    start(64, 64)
    start(4, 40, 64, 64)
