# SPDX-License-Identifier: Apache-2.0
"""A real server holds the prompts of waiting requests, but only for engines that still work."""

import contextlib
import itertools

import pytest
from disk_rig import BLOCK, prompt
from peer_process import PeerProcess
from shared_rig import Rank, stopped
from waiting import until

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.sharing import holds
from umbp.retention.refreshes import REFRESH_S

_numbers = itertools.count(1000)
_kept = []


def hold(rank, number, blocks=16, **more):
    prefix = Prefix(prompt(number, blocks), PrefixUse.WAITING, f"request {number}", **more)
    rank.pool.refresh(prefix).result()


def hold_the_pool(rank):
    for number in range(3):
        rank.store(prompt(number))
        hold(rank, number)


def hold_the_pool_here(options, rank_count):
    _kept.append(Rank(options, rank_count=rank_count))
    hold_the_pool(_kept[0])


def has_room(rank):
    """Returns whether the pool keeps two new prompts, which fill half of it."""
    prompts = [prompt(next(_numbers)) for _ in range(2)]
    for keys in prompts:
        rank.store(keys)
    return all(rank.hit(keys) == len(keys) for keys in prompts)


def test_a_lease_ends_unless_it_is_renewed():
    now_s = 0.0
    leases = holds.HoldLeases(lambda: now_s)
    for name in ("a/renewed", "a/lost", "a/started", "b/left"):
        leases.note(Prefix((), PrefixUse.WAITING, name))
    now_s = 2 * REFRESH_S - 1
    leases.note(Prefix((), PrefixUse.WAITING, "a/renewed"))
    leases.note(Prefix((), PrefixUse.RUNNING, "a/started"))
    assert (leases.take_expired(), leases.take_of("b/")) == ([], ["b/left"])
    now_s = holds.LIFETIME_S
    assert (leases.take_expired(), leases.take_of("a/")) == (["a/lost"], ["a/renewed"])


@pytest.mark.slow
def test_a_server_keeps_an_urgent_hold_longer_than_older_ones(host):
    rank = host.rank(host.options(64))
    for number in range(4):
        rank.store(prompt(number))
        hold(rank, number, priority=float(number == 3))
    rank.store(prompt(4))
    assert [rank.hit(prompt(number)) == 16 for number in (0, 2, 3)] == [True, False, True]


@pytest.mark.slow
def test_512_holds_last_until_their_engine_ends(host):
    first, second, other = (host.rank(host.options(512 + 16)) for _ in range(3))
    for rank, numbers in ((first, range(64)), (second, range(64, 512))):
        for begin in numbers[::64]:
            rank.store([prompt(number, 1)[0] for number in range(begin, begin + 64)])
        for number in numbers:
            hold(rank, number, 1)
    assert not has_room(other)
    second.close()
    until(lambda: has_room(other))
    for _ in range(16):
        assert has_room(other)
    assert all(first.hit(prompt(number, 1)) for number in range(64))


@pytest.mark.xslow
@pytest.mark.parametrize("fate", ["killed", "stopped"])
@pytest.mark.parametrize("rank_count", [1, 2])
def test_an_engine_that_dies_or_is_stopped_keeps_no_room(host, fate, rank_count):
    """With two ranks, the pool has a process of its own."""
    options = host.options(64 * rank_count)
    other = host.rank(options, rank_count=rank_count)
    with contextlib.ExitStack() as stack:
        peer = PeerProcess({})
        stack.callback(peer.kill)
        peer.run(hold_the_pool_here, options, rank_count)
        assert not has_room(other)
        if fate == "killed":
            peer.kill()
        else:
            stack.enter_context(stopped(peer.process_id))
        until(lambda: has_room(other))


@pytest.mark.slow
def test_an_engine_whose_worker_polls_but_renews_nothing_keeps_no_room(host):
    short = "from umbp.backends.sharing import holds; holds.LIFETIME_S = 3.0"
    host.serve(64 * BLOCK, program=("-c", f"{short}; import umbp.__main__"))
    hung, other = (host.rank(host.options(None)) for _ in range(2))
    hold_the_pool(hung)

    def has_only_the_renewed_prompt():
        hold(hung, 2, is_renewal=True)
        return has_room(other) and not hung.hit(prompt(0))

    until(has_only_the_renewed_prompt)
    assert hung.hit(prompt(2)) == 16
