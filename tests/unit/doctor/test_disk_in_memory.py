# SPDX-License-Identifier: Apache-2.0
"""A disk on a tmpfs counts as host memory, in the doctor and in the engine."""

import os
import shutil
import tempfile
from pathlib import Path

import pytest
from disk_rig import BLOCK, DiskRig, prompt
from doctor_findings import assert_found, found
from fake_host import healthy_host

from umbp.backends.base import HostSite
from umbp.backends.host.memory_volume import growth_bytes
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector.start.config import check_backend
from umbp.doctor.config_file import ConfigFile
from umbp.doctor.host import Host
from umbp.machine import limits

MIB = 1 << 20
AVAILABLE = 20 * MIB


@pytest.fixture
def tmpfs():
    if shutil.disk_usage("/dev/shm").free < 2 * AVAILABLE:
        pytest.skip("/dev/shm is full")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Has this machine's mounts, and little memory."""
    made = healthy_host(tmp_path / "root")
    made.write("proc/meminfo", f"MemTotal: {64 << 10} kB\nMemAvailable: {AVAILABLE >> 10} kB")
    made.write("proc/self/mountinfo", Path("/proc/self/mountinfo").read_text())
    small = limits.memory_limits(made.root)
    monkeypatch.setattr(limits, "memory_limits", lambda: small)
    return made


def options(path, pool_mib, disk_mib):
    sizes = {"total_capacity_bytes": pool_mib * MIB, "disk_capacity_bytes": disk_mib * MIB}
    return sizes | {"disk_path": str(path)}


def mount(host, path, kind):
    device = path.stat().st_dev
    line = f"36 35 {os.major(device)}:{os.minor(device)} / /a\\040b rw shared:1 - {kind} tmpfs rw"
    host.write("proc/self/mountinfo", line)


@pytest.mark.parametrize(
    ("pool_mib", "disk_mib", "engines", "said"),
    [
        (8, 8, 1, ""),
        (8, 10, 1, "the disk up to 10 MiB more, 20 MiB are available; put it on a drive"),
        (8, 14, 1, "may kill the engine"),
        (4, 8, 2, "pools take 8 MiB and the disk up to 16 MiB more"),
    ],
)
def test_doctor_and_engine_warn_alike(host, tmpfs, caplog, pool_mib, disk_mib, engines, said):
    given = options(tmpfs / "kv", pool_mib, disk_mib)
    check_backend(
        MemoryBackend, MemoryOptions(**given), HostSite(rank_count=2, engine_count=engines)
    )
    transfer = {"kv_connector": "UMBPConnector", "kv_connector_extra_config": given}
    config = ConfigFile(transfer, flags={"data-parallel-size": engines})
    outcome = found("host memory", host, config, ranks=2)
    assert_found(outcome, "warn" if said else "ok", said or "a disk in memory up to 8 MiB more")
    assert caplog.messages == ([outcome[1]] if said else [])


def test_a_pool_that_does_not_fit_by_itself_still_fails(host, tmpfs):
    assert_found(found("host memory", host, options(tmpfs, 22, 1)), "fail", "at most 15 MiB")


def test_what_the_disk_holds_counts_once(host, tmpfs):
    with DiskRig(tmpfs) as rig:
        rig.write(prompt(0, 8 * MIB // BLOCK // 2))
        rig.write(prompt(1, 8 * MIB // BLOCK // 2))
    assert_found(found("host memory", host, options(tmpfs, 8, 14)), "ok")
    assert 5 * MIB < growth_bytes(str(tmpfs), 14 * MIB) < 6 * MIB
    assert growth_bytes(str(tmpfs), 4 * MIB) == 0


def test_a_disk_grows_no_further_than_its_volume(tmpfs):
    assert 0 < growth_bytes(str(tmpfs), 1 << 60) <= shutil.disk_usage(tmpfs).total


def test_a_ramfs_has_no_size(host, tmp_path, monkeypatch):
    mount(host, tmp_path, "ramfs")
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, *[0] * 8)))
    assert growth_bytes(str(tmp_path), 1 << 60, host.root) == 1 << 60
    assert Host(host.root).free_bytes(str(tmp_path)) == AVAILABLE


def test_a_link_leads_to_the_volume_that_counts(tmpfs, tmp_path):
    (tmp_path / "link").symlink_to(tmpfs / "kv")
    assert growth_bytes(str(tmp_path / "link"), MIB) == MIB
    assert not limits.is_in_memory(Path("/proc"))


def test_a_drive_takes_no_memory(host, tmp_path):
    mount(host, tmp_path, "ext4")
    assert_found(found("host memory", host, options(tmp_path, 8, 500)), "ok")


def test_a_path_that_cannot_be_used_takes_no_memory(tmpfs):
    (tmpfs / "loop").symlink_to(tmpfs / "loop")
    assert growth_bytes(str(tmpfs / "loop" / "kv"), MIB) == 0
    assert growth_bytes(str(tmpfs / "not" / "mounted"), MIB) == 0
