# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor --gpu``, with host memory in the place of a GPU."""

import json
import sys

import pytest
import torch

from umbp.backends.copying.host import HostCopier
from umbp.backends.copying.layers import HostLayerCopier
from umbp.cli.main import main
from umbp.doctor import copy_paths, gpu
from umbp.doctor.host import Host, Probed
from umbp.machine.finding import Level

CPU = torch.device("cpu")


@pytest.fixture
def doctor(monkeypatch, capsys):
    """Runs the command, and returns its status and the last finding."""
    probed = Probed({"version": "2", "hip": None, "cuda": None, "devices": 0})
    monkeypatch.setattr(Host, "probe", lambda *_: probed)

    def run():
        status = main(["doctor", "--gpu", "--json"])
        return status, json.loads(capsys.readouterr().out)["findings"][-1]

    return run


@pytest.mark.xslow
def test_the_command_prints_the_rate_of_each_path(doctor):
    _, finding = doctor()
    assert (finding["level"], finding["subject"]) == ("ok", "CPU")
    assert finding["what"].count("GB/s") == 3
    assert finding["what"].endswith("all bytes are equal")


def test_a_crash_fails_the_check(doctor, monkeypatch):
    program = "import os; os.write(2, b'memory fault'); os.kill(os.getpid(), 9)"
    monkeypatch.setattr(gpu, "COMMAND", (sys.executable, "-c", program))
    status, finding = doctor()
    assert (status, finding["what"]) == (1, "the check crashed (status -9): memory fault")


def swap_blocks(real):
    return lambda self, group, blocks, *rest: real(self, group, blocks[::-1], *rest)


def swap_stages(real):
    return lambda self, parts, stages, **rest: real(self, parts, stages[::-1], **rest)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("copier", "method", "spoil"),
    [
        (HostCopier, "store", swap_blocks),
        (HostCopier, "load", swap_blocks),
        (HostLayerCopier, "load", swap_stages),
    ],
)
def test_misplaced_or_late_bytes_fail_the_check(copier, method, spoil, monkeypatch):
    monkeypatch.setattr(copier, method, spoil(getattr(copier, method)))
    *_, finding = copy_paths.examine({}, CPU)
    assert finding.level is Level.FAIL
    assert finding.what.endswith("bytes are wrong")


@pytest.mark.slow
def test_the_check_takes_neither_the_disk_nor_the_memory_of_the_engine(tmp_path):
    options = {"disk_path": str(tmp_path / "kv"), "total_capacity_bytes": 1 << 50}
    *_, finding = copy_paths.examine(options, CPU)
    assert finding.level is Level.OK
    assert not list(tmp_path.iterdir())
