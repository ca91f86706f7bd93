# SPDX-License-Identifier: Apache-2.0
"""The units in deploy/ keep their servers up under a real systemd. This needs root."""

import importlib.util
import json
import os
import shutil
import signal

import pytest
from systemd_host import SOCKETS, USER_ID, Host, shipped_unit, with_disk

pytestmark = [pytest.mark.privileged, pytest.mark.xslow]

needs_mori = pytest.mark.skipif(
    importlib.util.find_spec("mori") is None and os.environ.get("UMBP_REQUIRE_MORI") != "1",
    reason="MORI is not installed",
)
each_unit = pytest.mark.parametrize(
    "kind", ["shared", pytest.param("standalone", marks=[pytest.mark.mori, needs_mori])]
)

RANK = f"""
import json, sys
from disk_rig import prompt
from shared_rig import Rank
from umbp.backends.sharing.options import SharedOptions

with Rank(SharedOptions(address="unix:///{SOCKETS["shared"]}")) as rank:
    keys = prompt(1)
    if sys.argv[1]:
        getattr(rank, sys.argv[1])(keys)
    print(json.dumps(rank.restore(keys)))
"""


@pytest.fixture
def kind():
    return "shared"


@pytest.fixture
def host(tmp_path, kind):
    host = Host(tmp_path, kind)
    yield host
    host.power_off()


@pytest.fixture
def volume(host):
    """An empty volume of the unit's user. It is mounted unless a test removes it."""
    (host.disk / "volume").mkdir()
    shutil.chown(host.disk / "volume", USER_ID)
    host.add_unit(host.name, with_disk(shipped_unit("shared")))
    # systemd would make a missing source of a bind mount, but not the target of a link.
    (host.disk / "device").symlink_to("volume")
    host.add_unit("nvme.mount", "[Mount]\nWhat=/host/device\nWhere=/nvme\nOptions=bind\n")
    return host.disk / "volume"


def restored_blocks(host, action=""):
    """A rank joins as the unit's user, may ``store`` or ``write`` 16 blocks, and restores them."""
    return json.loads(host.run("/opt/vllm/bin/python", "-c", RANK, action, user_id=USER_ID))


def set_memory(host, available_mib):
    """A file stands in for /proc/meminfo. It is changed in place, because it is mounted."""
    sizes = {"MemTotal": 100, "MemFree": available_mib, "MemAvailable": available_mib}
    (host.disk / "meminfo").touch()
    with (host.disk / "meminfo").open("r+") as file:
        file.write("".join(f"{name}: {mib << 10:9} kB\n" for name, mib in sizes.items()))
    host.add_settings("memory", "BindReadOnlyPaths=/host/meminfo:/proc/meminfo")


@each_unit
def test_a_server_comes_back_after_any_signal_but_not_after_a_stop(host):
    host.boot()
    for count, number in enumerate((signal.SIGTERM, signal.SIGKILL, signal.SIGINT), 1):
        host.wait_for_start(count)
        host.server.send_signal(number)
    host.wait_for_start(4)
    host.run("systemctl", "stop", host.name)
    assert (host.show("SubState"), host.show("Result")) == ("dead", "success")


@each_unit
def test_a_server_starts_when_memory_is_free_however_often_it_has_failed(host):
    set_memory(host, 20)
    host.add_settings("quick", "RestartSec=0")
    host.boot()
    host.wait(lambda: int(host.show("NRestarts")) > 6)  # By default, systemd gives up after five.
    assert not host.starts
    set_memory(host, 90)
    host.wait_for_start(1)


def test_a_server_starts_if_the_old_pool_is_freed_after_it_has_stopped_waiting(host):
    set_memory(host, 90)
    host.boot()
    host.wait_for_start(1)
    set_memory(host, 90 - 64)
    host.server.kill()
    host.wait(lambda: int(host.show("NRestarts")) > 1, timeout_s=240)
    set_memory(host, 90)
    host.wait_for_start(2)


@each_unit
@pytest.mark.parametrize("size", ["64", "64PiB"])
def test_a_wrong_option_ends_the_restarts(host, kind, size):
    host.add_unit(host.name, shipped_unit(kind).replace("64MiB", size))
    host.boot()
    host.wait(lambda: host.show("SubState") == "failed")
    assert (host.show("ExecMainStatus"), host.show("NRestarts")) == ("2", "0")
    assert "capacity" in host.log


def test_a_server_uses_an_empty_volume_and_its_kv_outlasts_a_restart(host, volume):
    host.boot()
    assert "is off" not in host.wait_for_start(1)
    assert restored_blocks(host, "write") == 16
    host.run("systemctl", "restart", host.name)
    host.wait_for_start(2)
    assert restored_blocks(host) == 16
    shutil.rmtree(volume / "umbp")
    host.run("systemctl", "restart", host.name)
    assert "is off" not in host.wait_for_start(3)
    assert restored_blocks(host) == 0
    assert restored_blocks(host, "write") == 16


@pytest.mark.parametrize("fault", ["the mount fails", "no mount point", "read-only", "root's"])
def test_a_server_without_its_volume_serves_from_memory(host, volume, fault):
    if fault == "the mount fails":
        volume.rmdir()
    elif fault == "root's":  # As a new file system is.
        shutil.chown(volume, 0)
    elif fault == "read-only":
        host.add_unit("nvme.mount", "[Mount]\nWhat=/host/volume\nWhere=/nvme\nOptions=bind,ro\n")
    else:
        host.add_unit(host.name, with_disk(shipped_unit("shared")).replace("nvme", "absent"))
    host.boot()
    assert "is off" in host.wait_for_start(1)
    assert restored_blocks(host, "store") == 16
    assert not host.path("nvme/umbp").exists()
