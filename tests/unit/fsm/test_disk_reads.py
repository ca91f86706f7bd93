# SPDX-License-Identifier: Apache-2.0
"""The choice between reading a hit from disk and computing it."""

import pytest

from umbp.fsm import Core, CoreLimits, LookupAnswered, LookupAsked, RequestArrived, RequestFinished
from umbp.fsm.disk_reads import SHORT_S, DiskReads, Reach, Room

NOTHING = Reach(0, 0.0, 0.0)
ROOMY = Room(seq_slots=256, share=0.001)


class Queue:
    def __init__(self, count):
        self.core = Core(CoreLimits(hash_tokens=16))
        self.reads = DiskReads(self.core)
        for name in range(count):
            self.core.step(RequestArrived(str(name), None), 0.0)

    def choose(self, name, *reaches, room=ROOMY, now_s=0.0, is_repeated=False):
        core, request = self.core, self.core.requests[str(name)]
        core.step(LookupAsked(str(name), None, 0, 1024, 0, is_repeated), now_s)
        best = self.reads.choose(request, [NOTHING, *reaches], room, now_s)
        core.step(LookupAnswered(str(name), request.question_id, best.end_tokens), now_s)
        return best.end_tokens

    def readers(self, read_s, compute_s, room=ROOMY):
        """Returns how many of the requests read, if all have the same hit and none ends."""
        reach = Reach(1024, read_s, compute_s)
        return sum(bool(self.choose(name, reach, room=room)) for name in list(self.core.requests))


@pytest.mark.parametrize(
    ("read_s", "compute_s", "reads"),
    [
        (0.1, 1, 1),
        (1, 1, 1),
        (1.1, 1, 1),
        (1.3, 1, 0),
        (10, 1, 0),
        (0.09, 0.001, 1),
        (0.2, 0.01, 0),
    ],
)
def test_a_request_alone_takes_the_faster_way(read_s, compute_s, reads):
    assert Queue(1).readers(read_s, compute_s) == reads


def test_short_reads_do_not_add_up_to_a_long_one():
    assert Queue(100).readers(0.04, 0.001) == 2


def test_a_fast_disk_serves_a_whole_burst():
    assert Queue(100).readers(0.1, 1.0) == 100


def test_a_slow_disk_delays_no_request_of_a_burst():
    assert Queue(100).readers(1.0, 0.1) == 0


def test_disk_and_gpu_share_a_burst_so_that_both_end_together():
    assert Queue(30).readers(0.4, 0.2) == 10


@pytest.mark.parametrize("room", [Room(seq_slots=3, share=0.001), Room(seq_slots=256, share=0.15)])
def test_reads_that_are_slower_than_computing_leave_room_for_the_others(room):
    assert Queue(30).readers(0.4, 0.2, room) == 3


def test_running_requests_are_no_reason_to_wait_for_the_disk():
    assert Queue(9).choose(0, Reach(1024, 2, 1), room=Room(8, 256, 0.001)) == 0


@pytest.mark.parametrize(
    ("running", "prefill_share", "read_s", "reads"),
    [(8, 0.7, 3, 1), (8, 0.5, 3, 0), (8, 0.5, 2, 1), (0, 0.9, 2, 0), (8, 0.99, 5, 0)],
)
def test_an_engine_that_is_busy_with_prefill_lets_a_slow_disk_help(
    running, prefill_share, read_s, reads
):
    room = Room(running, 256, 0.001, prefill_share)
    assert Queue(running + 1).choose(0, Reach(1024, read_s, 1), room=room) == 1024 * reads


def test_a_busy_engine_gives_a_slow_disk_no_more_than_it_reads_in_time():
    queue, room = Queue(10), Room(8, 256, 0.001, 0.9)
    reach = Reach(1024, 0.6 * queue.reads.longest_s, 0.2 * queue.reads.longest_s)
    assert [queue.choose(name, reach, room=room) for name in range(2)] == [1024, 0]


def test_a_read_counts_only_while_its_request_waits_for_it():
    queue, short = Queue(2), Reach(1024, 0.08, 0.001)
    assert (queue.choose(0, short), queue.choose(1, short)) == (1024, 0)
    queue.core.step(RequestFinished("0"), 0.0)
    assert queue.choose(1, short) == 1024


def test_a_request_reads_the_few_blocks_that_lead_to_many_in_memory():
    assert Queue(1).choose(0, Reach(512, 0.3, 1.0), Reach(1024, 10.0, 2.0)) == 512


def test_no_read_is_so_long_that_the_pool_would_give_it_up():
    assert Queue(1).choose(0, Reach(512, 12.0, 100.0), Reach(1024, 24.0, 200.0)) == 512
    assert Queue(10).readers(10.0, 100.0) == 2


def test_a_request_looks_again_after_the_disk_has_read_on():
    queue, slow = Queue(1), Reach(1024, 10, 1)
    reads, request = queue.reads, queue.core.requests["0"]
    queue.choose(0, slow, now_s=1.0)
    assert not reads.is_outdated(request, 3.0)
    reads.note_read(1.01)
    assert not reads.is_outdated(request, 1.0 + SHORT_S / 2)
    assert reads.is_outdated(request, 3.0)

    queue.choose(0, slow, now_s=3.0, is_repeated=True)
    reads.note_read(3.5)
    assert not reads.is_outdated(request, 4.0), "the engine has not used this answer yet"


def test_tokens_count_as_left_once_and_only_by_the_last_choice():
    queue = Queue(1)
    queue.choose(0, Reach(1024, 10, 1))
    queue.choose(0, Reach(256, 0.01, 0.25), Reach(1024, 7, 1))
    for _ in range(2):
        queue.reads.admitted(queue.core.requests["0"])
    assert queue.reads.left_tokens == 768
