# SPDX-License-Identifier: Apache-2.0
"""An engine gets all of a disk or none of it, and some engine gets it."""

import contextlib
import errno
import itertools
import os
import subprocess
import sys
from fractions import Fraction
from pathlib import Path
from unittest import mock

import pytest
from disk_rig import DiskRig, prompt
from waiting import PATIENCE_S, until

from umbp.backends.base import PoolSite
from umbp.backends.cache.disk import segments, writer
from umbp.backends.cache.disk.folder import is_locked, locked, open_folder

pytestmark = pytest.mark.slow

TWO_HOSTS = tuple(PoolSite((host,), Fraction(1, 2), host) for host in range(2))


@pytest.fixture(autouse=True)
def hurry(monkeypatch):
    monkeypatch.setattr(writer, "RETRY_S", 0.01)
    monkeypatch.setattr(writer, "ROUND_S", 0.01)


def keeps(rig):
    """Waits until a rank has looked at the line. It may have to give way to a later start."""
    claim, answers = rig.tier._writer.claim, []
    ask = claim.must_yield

    def note_answer():
        answers.append(ask())
        return answers[-1]

    with mock.patch.object(claim, "must_yield", note_answer):
        until(lambda: len(answers) > 1 or rig.state != "ok")
    return not any(answers) and rig.state == "ok"


class Fleet(contextlib.ExitStack):
    """The ranks of engines, by name. Each host has the volume that ``volumes`` names."""

    def __init__(self, path, volumes="aa"):
        super().__init__()
        self.ranks = {}
        self._paths = [path / name for name in volumes]

    def start(self, name, rank, rank_count=2, **site):
        path = self._paths[rank if "pools" in site else 0]
        rig = DiskRig(path, host=64, instance=name, rank=rank, rank_count=rank_count, **site)
        self.ranks.setdefault(name, {})[rank] = self.enter_context(rig)

    def start_all(self, name, rank_count=2, **site):
        for rank in range(rank_count):
            self.start(name, rank, rank_count, **site)

    def write(self, name, number=0):
        for rank, rig in self.ranks[name].items():
            rig.write(prompt(number, rank=rank))

    def stop(self, name):
        for rig in self.ranks.pop(name).values():
            rig.pool.close(PATIENCE_S)

    def owners(self):
        """Waits until each engine has all or nothing. Returns those that have all."""
        found = {}

        def is_divided():
            for name, ranks in self.ranks.items():
                found[name] = {rig.state for rig in ranks.values()}
            return {"ok"} in found.values() and all(
                one in ({"ok"}, {"held"}) for one in found.values()
            )

        def is_settled():
            owners = is_divided() and [name for name in found if found[name] == {"ok"}]
            return owners and all(keeps(rig) for one in owners for rig in self.ranks[one].values())

        until(is_settled)
        return [name for name, states in found.items() if states == {"ok"}]

    def restores(self, name, number=0):
        ranks = self.ranks[name].items()
        return all(rig.restore(prompt(number, rank=rank)) == 16 for rank, rig in ranks)


ORDERS = [
    pytest.param(order, id=" ".join(order))
    for order in itertools.permutations(("x0", "x1", "y0", "y1"))
    if order[0] in ("x0", "y1") and order[1][0] != order[0][0]
]


@pytest.mark.xslow
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(
    ("volumes", "site"),
    [("aa", {}), ("aa", {"pools": TWO_HOSTS}), ("ab", {"pools": TWO_HOSTS})],
    ids=["one host", "one volume", "own disks"],
)
def test_of_two_engines_that_start_together_one_gets_all(tmp_path, order, volumes, site):
    with Fleet(tmp_path, volumes) as fleet:
        fleet.start_all("earlier", **site)
        fleet.write("earlier")
        fleet.stop("earlier")
        for name, rank in order:
            fleet.start(name, int(rank), **site)
        (owner,) = fleet.owners()
        assert fleet.restores(owner)
        fleet.write(owner, 1)
        fleet.stop(owner)
        (owner,) = fleet.owners()
        assert fleet.restores(owner, 0)
        assert fleet.restores(owner, 1)


@pytest.mark.parametrize(
    ("volumes", "site"), [("aa", {}), ("ab", {"pools": TWO_HOSTS})], ids=["one host", "own disks"]
)
def test_in_a_rolling_update_the_waiting_engines_take_turns(tmp_path, volumes, site):
    with Fleet(tmp_path, volumes) as fleet:
        fleet.start_all("z", **site)
        fleet.write("z")
        for name in "cab":
            fleet.start_all(name, **site)
            for rank, rig in fleet.ranks[name].items():
                rig.store(prompt(1, rank=rank))
        assert fleet.owners() == ["z"]
        while fleet.ranks:
            (owner,) = fleet.owners()
            assert fleet.restores(owner)
            fleet.stop(owner)


@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 4), (4, 2), (2, 1)])
def test_an_engine_with_another_number_of_ranks_waits_as_a_whole(tmp_path, first, second):
    with Fleet(tmp_path) as fleet:
        fleet.start_all("z", first)
        for rank in reversed(range(second)):
            fleet.start("a", rank, second)
            assert fleet.ranks["a"][rank].state == "held"
        assert fleet.owners() == ["z"]
        fleet.stop("z")
        assert fleet.owners() == ["a"]


def test_data_parallel_engines_do_not_wait_for_each_other(tmp_path):
    with Fleet(tmp_path) as fleet:
        for name, dp_index in (("a", 0), ("b", 1), ("c", 1)):
            fleet.start_all(name, dp_index=dp_index)
        assert fleet.owners() == ["a", "b"]


@pytest.mark.parametrize("taken", [1, 3])
def test_an_engine_gives_way_to_an_earlier_release_that_has_taken_a_part(tmp_path, taken):
    """Such a release only locks the folder of each rank."""
    folder = open_folder(tmp_path / "a")
    with Fleet(tmp_path) as fleet:
        fleet.start("new", 0)
        fleet.write("new")
        folder.rank_folder(0, taken).mkdir()
        with locked(folder.rank_folder(0, taken)):
            fleet.start("new", 1)
            until(lambda: {rig.state for rig in fleet.ranks["new"].values()} == {"held"})
            assert not is_locked(folder.rank_folder(0, 0))
            assert fleet.ranks["new"][0].count("disk_objects") == 0
            with DiskRig(tmp_path / "b") as other:  # It changes the files meanwhile.
                other.write(prompt(5))
            for file in (tmp_path / "b").rglob("1.*"):
                file.rename(folder.rank_folder(0, 0) / file.name)
        assert fleet.owners() == ["new"]
        assert fleet.ranks["new"][0].restore(prompt(5)) == 16
        fleet.write("new", 1)


def test_a_whole_engine_keeps_the_disk_from_an_earlier_release_with_more_ranks(tmp_path):
    folder = open_folder(tmp_path / "a")
    with Fleet(tmp_path) as fleet:
        fleet.start_all("new")
        folder.rank_folder(0, 2).mkdir()
        with locked(folder.rank_folder(0, 2)):
            for number in range(3):
                fleet.write("new", number)
            assert fleet.owners() == ["new"]


RANK = """
import sys
from umbp.backends.cache.disk.claim import Claim
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.ranks import DiskShare
folder = open_folder(sys.argv[1])
claim = Claim(DiskShare(folder=folder, capacity_bytes=1, rank=1, rank_count=2, engine="x"))
print(claim.take(), flush=True)
sys.stdin.read()
"""


def test_a_rank_that_is_killed_leaves_nothing_in_the_way(tmp_path):
    command = [sys.executable, "-c", RANK, str(tmp_path / "a")]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process,
        Fleet(tmp_path) as fleet,
    ):
        assert process.stdout.readline() == b"True\n"
        fleet.start_all("y")
        assert [rig.state for rig in fleet.ranks["y"].values()] == ["held", "held"]
        process.kill()
        assert fleet.owners() == ["y"]
    assert [one.name for one in tmp_path.rglob("dp0.line/*")] == ["line"]


@pytest.mark.parametrize("content", [b"", b"\x91\x01", os.urandom(64)], ids=range(3))
def test_a_damaged_line_keeps_no_rank_out(tmp_path, content):
    with Fleet(tmp_path) as fleet:
        fleet.start("x", 0)
        next(tmp_path.rglob("line")).write_bytes(content)
        fleet.start("x", 1)
        assert fleet.owners() == ["x"]


def test_a_volume_that_is_too_full_for_the_line_still_serves(tmp_path):
    with Fleet(tmp_path) as fleet:
        fleet.start_all("x")
        fleet.write("x")
        fleet.stop("x")
        with mock.patch.object(segments, "write_whole", side_effect=OSError(errno.ENOSPC, "")):
            fleet.start_all("y")
            assert fleet.restores("y")


def test_a_volume_that_is_mounted_again_is_read_again(tmp_path):
    with DiskRig(tmp_path) as rig:
        rig.write(prompt(0))
        (lock,) = tmp_path.rglob("lock")
        stale, fstat = lock.rename(tmp_path / "stale"), os.fstat

        def refuse(file):
            if Path(f"/proc/self/fd/{file}").resolve() == stale:
                raise OSError(errno.ESTALE, "")
            return fstat(file)

        with mock.patch("os.fstat", refuse):
            until(lambda: is_locked(lock.parent) and rig.count("disk_objects") == 16)
        rig.write(prompt(1))
        assert rig.count("disk_objects") == 32
