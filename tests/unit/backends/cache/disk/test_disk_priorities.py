# SPDX-License-Identifier: Apache-2.0
"""Host memory evicts by priority above a disk, but gives a disk that keeps up the time to write."""

import managers
import pytest
from disk_rig import BLOCK, DiskRig, prompt
from test_disk_overload import SteppedDisk, end
from waiting import PATIENCE_S

from umbp.backends.base import DISK_RELIABLE_BYTES, Prefix, PrefixUse

PROMPT_PAGES = 16 * BLOCK // 4096
HIGH, LOW = 100, 1


class Site:
    """Host memory holds four prompts, and the disk writes only when a test says so."""

    def __init__(self, rig):
        self.rig, self.disk = rig, SteppedDisk(rig)

    def serve(self, number, priority):
        self.rig.store(prompt(number))
        end(self.rig, prompt(number), priority)

    def write_all(self):
        self.disk.write(1000 * PROMPT_PAGES)

    @property
    def in_memory(self):
        return [one for one in range(20) if all(self.rig.pool._manager.host.lookup(prompt(one)))]

    @property
    def is_reliable(self):
        return self.rig.count(DISK_RELIABLE_BYTES) > 0


@pytest.fixture
def site(tmp_path):
    with DiskRig(tmp_path, disk=200, host=64) as rig:
        site = Site(rig)
        for number in range(3):
            site.serve(number, HIGH + number)
        site.write_all()
        yield site


def test_a_prompt_of_low_priority_goes_first_once_the_disk_has_it(site):
    site.serve(3, LOW)
    site.rig.store(prompt(9, 1))  # The disk never runs out of work.
    site.disk.write(PROMPT_PAGES)
    site.serve(4, LOW)
    assert 3 not in site.in_memory
    assert {1, 2} < set(site.in_memory)


def test_a_burst_of_low_priority_reaches_the_disk(site):
    for number in range(3, 6):
        site.serve(number, LOW)
    assert (site.in_memory, site.is_reliable) == ([2, 3, 4, 5], True)
    site.write_all()
    assert all(site.rig.restore(prompt(number)) == 16 for number in range(6))


def test_a_disk_that_is_behind_gets_no_time_until_it_has_caught_up(site):
    for number in range(3, 8):
        site.serve(number, LOW)
    assert not site.is_reliable
    site.serve(8, HIGH)
    for number in range(9, 15):
        site.serve(number, LOW)
    assert 8 in site.in_memory
    site.write_all()
    assert site.is_reliable


def test_a_disk_that_takes_no_more_kv_is_not_reliable(site):
    site.rig.pool.unregister()
    assert not site.is_reliable


def test_objects_that_umbp_gives_up_do_not_count_as_used_on_the_disk(site):
    site.rig.pool.refresh(Prefix(prompt(0), PrefixUse.SPARE)).result(PATIENCE_S)
    for number in range(3, 13):
        site.serve(number, HIGH + number)
        site.write_all()
    assert [all(site.rig.tier.has(prompt(number))) for number in (0, 2)] == [False, True]


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_a_hybrids_beginning_is_held_only_if_the_disk_has_its_state(tmp_path, is_on_disk):
    with DiskRig(tmp_path, host=256, sizes=(BLOCK, BLOCK)) as rig:
        host, blocks, state = rig.pool._manager.host, prompt(0), prompt(0, group=1)[-1:]
        rig.pool._manager._prefetcher.close()
        rig.write(blocks)
        if is_on_disk:
            rig.write(state)
            managers.evict(host, state)
        waiting = Prefix(blocks + state, PrefixUse.WAITING, "request", tail_counts={1: 1})
        rig.pool.refresh(waiting).result(PATIENCE_S)
        for number in range(1, 20):
            rig.store(prompt(number))
        assert all(host.lookup(blocks)) == is_on_disk
