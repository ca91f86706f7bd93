# SPDX-License-Identifier: Apache-2.0
"""Any ordinary volume works, KV stays private on it, and a bad path is refused early."""

import os
import re
import stat
from pathlib import Path

import pytest
from disk_rig import DiskRig, prompt

from umbp.backends.base import HostSite
from umbp.backends.cache.disk.folder import check_folder, open_folder, own_folder
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.errors import ConfigError


def check_host(path, capacity=1 << 30):
    options = MemoryOptions(
        capacity_bytes=1 << 20, disk_path=str(path), disk_capacity_bytes=capacity
    )
    MemoryBackend.check_host(options, HostSite(rank_count=1))


@pytest.mark.parametrize("mode", [0o700, 0o755, 0o2775, 0o1777], ids=oct)
@pytest.mark.parametrize("name", ["volume", "link", "volume/new"])
def test_kv_is_private_on_any_volume_also_with_fsgroup(tmp_path, mode, name):
    volume, path = tmp_path / "volume", tmp_path / name
    (volume / "lost+found").mkdir(parents=True)
    volume.chmod(mode)
    (tmp_path / "link").symlink_to(volume)
    check_host(path)
    assert os.listdir(volume) == ["lost+found"]
    with DiskRig(path) as rig:
        rig.store(prompt(0))
    for one in volume.rglob("*"):  # The kubelet does this at every mount.
        one.chmod(one.stat().st_mode | (0o2770 if one.is_dir() else 0o660))
    check_host(path)
    with DiskRig(path) as rig:
        assert rig.restore(prompt(0)) == 16
    private = own_folder(path).path
    assert private.stat().st_mode & 0o777 == 0o700
    assert all(private in one.parents for one in volume.rglob("*") if one.is_file())
    assert stat.S_IMODE(volume.stat().st_mode) == mode


def without_parent(path, _):
    return path / "nvme" / "kv", "nvme does not exist; mount or create it"


def with_a_variable(path, _):
    return path / "$USER" / "kv", "does not exist; umbp expands no variable"


def a_file(path, _):
    (path / "file").touch()
    return path / "file", "cannot make a folder there"


def a_link_in_place_of_the_folder(path, _):
    own_folder(path).path.symlink_to(path)
    return path, "is not a directory; set option disk_path to another"


def of_another_user(path, _):
    if os.geteuid():
        pytest.skip("needs root")
    os.chown(open_folder(path).path, 1234, -1)
    return path, "belongs to user 1234; set option disk_path to another"


def with_fixed_modes(path, monkeypatch):
    mkdir = os.mkdir

    def open_to_all(name, *_, **__):
        if not os.path.exists(name):
            mkdir(name)
        os.chmod(name, 0o777)

    monkeypatch.setattr(os, "mkdir", open_to_all)
    monkeypatch.setattr(Path, "mkdir", open_to_all)
    monkeypatch.setattr(Path, "chmod", lambda *_: None)
    return path, "the mode 0777, so others could read the KV; set option disk_path"


@pytest.mark.parametrize(
    "make",
    [
        without_parent,
        with_a_variable,
        a_file,
        a_link_in_place_of_the_folder,
        of_another_user,
        with_fixed_modes,
    ],
)
def test_the_early_check_refuses_what_the_engine_refuses(tmp_path, monkeypatch, make):
    path, message = make(tmp_path, monkeypatch)
    begin = re.escape(f"option disk_path is '{path}', but ")
    for call in (check_host, open_folder):
        with pytest.raises(ConfigError, match=f"^{begin}.*{message}"):
            call(path)


def test_a_volume_may_give_our_files_another_owner(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 4321)
    assert open_folder(tmp_path).path == check_folder(tmp_path) == tmp_path / "umbp-uid4321"


def test_a_capacity_without_its_unit_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="disk_capacity_bytes is 500 bytes, which holds no KV"):
        check_host(tmp_path, 500)
