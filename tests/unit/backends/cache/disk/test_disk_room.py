# SPDX-License-Identifier: Apache-2.0
"""One formula gives a disk its part of any volume."""

import errno
import itertools
import os
from pathlib import Path

import pytest

from umbp.backends.cache.disk import mounts, space
from umbp.backends.cache.disk.room import LEAST_ROOM, room_bytes

TOTALS = (32 << 20, 200 << 30, 30 << 40, 500 << 40)
OTHERS = [number / 200 for number in range(201)]
KUBELET = 0.15


def room(others, total=1 << 40, **node):
    return room_bytes(total, (1 - others) * total, others * total, **node) / total


@pytest.mark.parametrize("total", TOTALS)
@pytest.mark.parametrize(
    ("others", "share"),
    [(0, 0.95), (0.019, 0.931), (0.03, 0.8), (0.5, 0.33), (0.9, 0.03), (0.96, 0.02), (1, 0)],
)
def test_a_disk_gets_its_share(total, others, share):
    assert room(others, total) == pytest.approx(share)


def test_the_blocks_that_only_root_may_use_make_no_volume_shared():
    assert room_bytes(100, 95, 0) == pytest.approx(90)


@pytest.mark.parametrize("is_node", [False, True])
def test_a_disk_never_gains_if_others_grow_and_never_takes_all(is_node):
    shares = [room(one, is_node=is_node) for one in OTHERS]
    assert shares == sorted(shares, reverse=True)
    for others, share in zip(OTHERS[:-1], shares, strict=False):
        assert share < 1 - others
        assert share > 0 or is_node
        if is_node or 0.03 <= others < 0.82:
            assert 1 - others - share > KUBELET or not share


def settle(sizes, others, **node):
    """Lets disks with endless traffic take turns, and returns their sizes after each round."""
    rounds = []
    for _ in range(600):
        for at, size in enumerate(sizes):
            most = room(others + sum(sizes) - size, **node)
            grown = min(size + 0.02, space._GROWS_TO * most)
            sizes[at] = min(max(size, grown), space._SHRINKS_TO * most)
        rounds.append(list(sizes))
    return rounds


@pytest.mark.parametrize("is_node", [False, True])
@pytest.mark.parametrize("count", [1, 2, 8])
def test_disks_come_to_rest_and_a_late_one_gets_its_part(count, is_node):
    for others in (0, 0.019, 0.025, 0.1, 0.5, 0.8, 0.9, 0.99):
        first = settle([0.0], others, is_node=is_node)[-1]
        rounds = settle([*first, *[0.0] * (count - 1)], others, is_node=is_node)
        assert rounds[-1] == pytest.approx(rounds[-50], abs=0.003)
        assert min(rounds[-1]) >= 0.25 * max(rounds[-1])
        # What the first has given up, it does not take back.
        assert all(later[0] <= one[0] + 1e-3 for one, later in itertools.pairwise(rounds[20:]))
        if is_node and others < 0.85:
            assert all(1 - others - sum(one) > KUBELET for one in rounds)


def test_a_disk_that_follows_a_growing_program_keeps_the_kubelet_content():
    sizes = [0.0]
    for others in OTHERS[6:164]:
        sizes = settle(sizes, others)[-1]
        assert 1 - others - 0.005 - sizes[0] > KUBELET - 0.005 * (others > 0.8)


@pytest.mark.parametrize("filled", [0.85, 0.92, 0.98])
def test_a_second_disk_that_has_nearly_filled_its_least_room_gets_more(filled):
    second = filled * LEAST_ROOM
    first = 0.99 * room_bytes(1, 1 - second, second)
    assert room_bytes(1, 1 - first, first) > LEAST_ROOM


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOENT])
def test_a_volume_that_fails_each_call_has_no_known_mount(tmp_path, monkeypatch, code):
    def fail(*_, **__):
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        for name in ("open", "stat"):
            patch.setattr(os, name, fail)
        with pytest.raises(OSError, match=os.strerror(code)):
            mounts.is_empty_dir(tmp_path)


@pytest.mark.parametrize(
    ("root", "kind", "is_empty_dir", "is_local"),
    [
        ("/var/lib/kubelet/pods/1/volumes/kubernetes.io~empty-dir/home", "ext4", True, True),
        ("/pods/1/volumes/kubernetes.io~empty-dir/home/sub", "xfs", True, True),
        ("/", "xfs", False, True),
        ("/export/kv", "nfs4", False, False),
    ],
)
def test_the_mount_says_whose_volume_it_is(
    tmp_path, monkeypatch, root, kind, is_empty_dir, is_local
):
    mount = ["7", "1", "8:1", root, str(tmp_path), "rw", "shared:1", "-", kind, "source", "rw"]
    tables = {Path("/proc/self/mountinfo"): [mount]}
    monkeypatch.setattr(mounts, "_rows", lambda path: tables.get(path, [["mnt_id:", "7"]]))
    assert (mounts.is_empty_dir(tmp_path), mounts.is_local(tmp_path)) == (is_empty_dir, is_local)
