# SPDX-License-Identifier: Apache-2.0
"""The disk of a real engine of an earlier release still says whose KV it has."""

import json
import shutil
import struct

import pytest
from old_releases import RELEASES, since

from umbp.backends.cache.disk.budget import spent_bytes
from umbp.backends.cache.disk.folder import own_folder
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.backends.shared import SharedPoolBackend
from umbp.backends.sharing.options import SharedOptions
from umbp.cli.main import main
from umbp.connector.identity.namespace import digest


@pytest.fixture(params=since("0.6.0"))
def release(request):
    return RELEASES / request.param


@pytest.fixture
def report(release):
    return json.loads((release / "disk.manifest.json").read_text())


@pytest.fixture
def writer(release):
    return release.name if release.name in since("0.15.0") else "unknown"


@pytest.fixture
def disk(release, tmp_path):
    shutil.unpack_archive(release / "engine_disk.zip", tmp_path)
    return str(tmp_path)


def test_an_engine_with_the_same_manifest_finds_the_kv_under_its_own_namespace(disk, report):
    options = MemoryOptions(disk_path=disk, disk_capacity_bytes=1 << 30)
    (stored,) = MemoryBackend.list_kv_on_disk(options, 0)
    assert stored.manifest == report["manifest"]
    settings = report["manifest"]["settings"]
    if settings["additional_config"]:  # Since 0.8.0, files have only tags for these values.
        settings["additional_config"] = {"team": "search", "level": 2}
    variables = report["manifest"]["environment"]
    if "VLLM_SSM_CONV_STATE_LAYOUT" in variables:  # vLLM sets it on a CPU with AVX512-BF16.
        variables["VLLM_SSM_CONV_STATE_LAYOUT"] = "SD"
    assert stored.namespace == digest(report["manifest"])
    assert (stored.object_count, stored.size_bytes) == (1, 64 << 10)


def test_backend_shared_finds_the_same_kv(disk, report):
    options = SharedOptions(disk_path=disk, disk_capacity_bytes=1 << 30)
    (stored,) = SharedPoolBackend.list_kv_on_disk(options, 0)
    assert (stored.namespace.hex(), stored.object_count) == (report["namespace"], 1)


def test_the_command_names_the_model_of_an_old_disk(disk, report, writer, capsys):
    assert main(["disk", disk]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert f"dp0-rank0 model {report['namespace'][:12]} 2 1 64 KiB {writer}" in shown
    assert "needs disk_adopt" in shown


def test_a_disk_keeps_each_release_that_has_written_a_namespace(disk, report, writer, capsys):
    options = MemoryOptions(disk_path=disk, disk_capacity_bytes=1 << 30)
    namespace, manifest = bytes.fromhex(report["namespace"]), report["manifest"]
    for key in (namespace, bytes(16)):
        for release in ("1.0", "1.1", "1.0"):
            MemoryBackend.label_kv_on_disk(options, key, manifest | {"written_by": [release]}, "m")
    (stored,) = MemoryBackend.list_kv_on_disk(options, 0)
    assert (stored.manifest, stored.releases) == (manifest, (writer, "1.0", "1.1"))
    assert own_folder(disk).load_manifest(bytes(16))[2] == ("1.0", "1.1")
    assert main(["disk", disk]) == 0
    assert f"{writer}, 1.0, 1.1" in capsys.readouterr().out


@pytest.mark.parametrize(
    "release", [RELEASES / one for one in since("0.15.0")], ids=lambda x: x.name
)
def test_the_writes_of_an_old_disk_count_against_its_budget(disk, monkeypatch):
    folder = own_folder(disk)
    # The record begins with its age, and with both clocks at its last change.
    _, wall_s, monotonic_s, spent = struct.unpack_from(
        "<3dQ", (folder.path / "written").read_bytes()
    )
    monkeypatch.setattr("time.time", lambda: wall_s)
    monkeypatch.setattr("time.monotonic", lambda: monotonic_s)
    assert spent_bytes(folder) == spent >= 64 << 10


def test_a_disk_has_the_kv_of_each_way_to_start_an_engine(tmp_path):
    shutil.unpack_archive(RELEASES / "0.9.0" / "launchers_disk.zip", tmp_path)
    engines = json.loads((tmp_path / "engines.json").read_text())["engines"].values()
    options = MemoryOptions(disk_path=str(tmp_path / "kv"), disk_capacity_bytes=1 << 30)
    stored = {one.namespace.hex(): one for one in MemoryBackend.list_kv_on_disk(options, 0)}
    assert len(stored) == len(engines) == 3
    without_variables = set()
    for engine in engines:
        one = stored[engine["namespace"]]
        variables = one.manifest["environment"] | engine["variables"]  # In place of their tags.
        assert digest(one.manifest | {"environment": variables}) == one.namespace
        assert (one.object_count, one.size_bytes) == (1, 64 << 10)
        without_variables.add(digest(one.manifest | {"environment": {}}))
    assert len(without_variables) == 1


def test_the_disks_of_an_adapter_have_one_namespace_in_all_releases(tmp_path):
    found = []
    for release in ("0.8.0", "0.9.0", "0.10.0"):
        shutil.unpack_archive(RELEASES / release / "adapter_disk.zip", tmp_path / release)
        path = tmp_path / release / "kv"
        options = MemoryOptions(disk_path=str(path), disk_capacity_bytes=1 << 30)
        (stored,) = MemoryBackend.list_kv_on_disk(options, 0)
        found.append((stored.namespace, stored.object_count))
    assert found == [(stored.namespace, 2)] * 3


@pytest.mark.parametrize("archive", ["windows_disk.zip", "windows_disk_avx2.zip"])
def test_a_disk_of_0_10_has_every_block_of_each_sliding_window(archive, tmp_path):
    shutil.unpack_archive(RELEASES / "0.10.0" / archive, tmp_path)
    options = MemoryOptions(disk_path=str(tmp_path / "kv"), disk_capacity_bytes=1 << 30)
    (stored,) = MemoryBackend.list_kv_on_disk(options, 0)
    assert stored.namespace == digest(stored.manifest)
    assert (len(stored.manifest["groups"]), stored.object_count) == (6, 6 * 8)
