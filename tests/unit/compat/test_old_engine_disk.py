# SPDX-License-Identifier: Apache-2.0
"""The disk of a real engine of an earlier release still says whose KV it has."""

import json
import shutil

import pytest
from old_releases import RELEASES

from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.cli.main import main
from umbp.connector.identity.namespace import digest


@pytest.fixture(params=["0.6.0", "0.7.1", "0.8.0"])
def release(request):
    return RELEASES / request.param


@pytest.fixture
def report(release):
    return json.loads((release / "disk.manifest.json").read_text())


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
    assert stored.namespace == digest(report["manifest"])
    assert (stored.object_count, stored.size_bytes) == (1, 64 << 10)


def test_the_command_names_the_model_of_an_old_disk(disk, report, capsys):
    assert main(["disk", disk]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert f"dp0-rank0 model {report['namespace'][:12]} 2 1 64 KiB" in shown
