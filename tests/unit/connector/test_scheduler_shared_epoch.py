# SPDX-License-Identifier: Apache-2.0
"""An epoch that engines share: after any of them resets, none restores what was stored before."""

import pytest

from .bench import Bench
from .fakes import FakeRequest, FakeSharedEpoch


def test_keys_carry_the_shared_epoch() -> None:
    bench = Bench(shared_epoch=FakeSharedEpoch(41))
    request = FakeRequest.of("a", 40)
    metadata = bench.run_prompt(request, bench.admit(request))
    assert (metadata.epoch, metadata.stores[0].epoch) == (41, 41)
    assert bench.lookups.questions == []


@pytest.mark.parametrize("is_foreign", [False, True])
def test_a_reset_moves_every_engine(is_foreign: bool) -> None:
    shared = FakeSharedEpoch(41)
    bench, other = Bench(shared_epoch=shared), Bench(shared_epoch=shared, is_foreign=is_foreign)
    other.pool.blocks[1].block_hash, other.pool.cached[b"old"] = b"old", [1]
    assert bench.side.reset()
    assert bench.core.epoch == 51
    assert other.core.epoch == 41
    assert other.idle_step().epoch == 51
    # If umbp cannot empty its own cache, what starts from there must not be stored as new.
    assert other.core.local_cache_is_stale == bool(other.pool.cached[b"old"]) == is_foreign
    assert not bench.core.local_cache_is_stale


@pytest.mark.parametrize("is_foreign", [False, True])
def test_a_question_after_a_reset_elsewhere_is_of_the_new_epoch(is_foreign: bool) -> None:
    shared = FakeSharedEpoch(41)
    bench = Bench(shared_epoch=shared, lookup_async=True, is_foreign=is_foreign)
    bench.store_hashes(2)
    request = FakeRequest.of("a", 40)
    assert bench.ask(request, 0) == (32, True)
    bench.lookups.is_silent = True
    shared.advance()
    assert bench.ask(request, 0) == (None, False)
    if not is_foreign:  # umbp first empties vLLM's cache, at the end of this step.
        assert bench.lookups.questions == []
        bench.idle_step()
        assert bench.ask(request, 0) == (None, False)
    assert [question.epoch for question in bench.lookups.questions][-1] == 51


def test_a_reset_fails_if_the_shared_epoch_cannot_change() -> None:
    shared = FakeSharedEpoch(41)
    shared.is_broken = True
    bench = Bench(shared_epoch=shared)
    assert not bench.side.reset()
    assert bench.core.epoch == 41


def test_a_request_that_starts_during_a_reset_elsewhere_stores_nothing() -> None:
    """Its hit on the GPU is from before the reset."""
    shared = FakeSharedEpoch(41)
    bench = Bench(shared_epoch=shared)
    request = FakeRequest.of("a", 40)
    table = bench.admit(request, local_tokens=16)
    shared.advance()
    metadata = bench.run_prompt(request, table)
    assert (metadata.epoch, metadata.stores) == (51, [])
