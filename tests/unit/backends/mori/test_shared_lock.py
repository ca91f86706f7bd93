# SPDX-License-Identifier: Apache-2.0
"""Sharers go together, an owner goes alone, and every thread that waits gets its turn."""

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

import pytest

from umbp.backends.mori.shared_lock import SharedLock

TIMEOUT_S = 10
"""Longer than any thread needs; reached only when the lock is broken."""

Hold = Callable[[], AbstractContextManager[None]]


class Holder:
    """A thread that takes the lock and keeps it until told."""

    def __init__(self, hold: Hold) -> None:
        self._hold = hold
        self._let_go = threading.Event()
        self.has_it = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with self._hold():
            self.has_it.set()
            self._let_go.wait(TIMEOUT_S)

    def let_go(self) -> None:
        assert self.has_it.wait(TIMEOUT_S)
        self._let_go.set()
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive()


@pytest.fixture
def lock() -> SharedLock:
    return SharedLock()


def wait_until(condition: Callable[[], bool]) -> None:
    give_up_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < give_up_s
        time.sleep(0.001)


def waiting(lock: SharedLock) -> int:
    """Counts the threads that wait for the lock."""
    return len(lock._changed._waiters)  # type: ignore[attr-defined]


def test_sharers_hold_it_together(lock: SharedLock) -> None:
    holders = [Holder(lock.shared) for _ in range(3)]
    assert all(holder.has_it.wait(TIMEOUT_S) for holder in holders)
    for holder in holders:
        holder.let_go()


def test_an_owner_waits_for_every_sharer_and_keeps_new_ones_out(lock: SharedLock) -> None:
    sharers = [Holder(lock.shared) for _ in range(2)]
    assert all(sharer.has_it.wait(TIMEOUT_S) for sharer in sharers)
    owner = Holder(lock.owned)
    wait_until(lambda: waiting(lock) == 1)
    late = Holder(lock.shared)
    sharers[0].let_go()
    assert not owner.has_it.is_set()
    sharers[1].let_go()
    assert owner.has_it.wait(TIMEOUT_S)
    assert not late.has_it.is_set()
    owner.let_go()
    late.let_go()


def test_sharers_that_wait_go_together_after_one_owner(lock: SharedLock) -> None:
    first = Holder(lock.owned)
    assert first.has_it.wait(TIMEOUT_S)
    second = Holder(lock.owned)
    wait_until(lambda: waiting(lock) == 1)
    sharers = [Holder(lock.shared) for _ in range(2)]
    wait_until(lambda: waiting(lock) == 3)
    first.let_go()
    assert all(sharer.has_it.wait(TIMEOUT_S) for sharer in sharers)
    late = Holder(lock.shared)
    wait_until(lambda: waiting(lock) == 2)
    for sharer in sharers:
        sharer.let_go()
    assert second.has_it.wait(TIMEOUT_S)
    assert not late.has_it.is_set()
    second.let_go()
    late.let_go()


def test_an_owner_that_comes_again_waits_for_those_before_it(lock: SharedLock) -> None:
    order: list[str] = []

    def own(name: str) -> None:
        with lock.owned():
            order.append(name)

    other = threading.Thread(target=own, args=("other",), daemon=True)
    with lock.owned():
        other.start()
        wait_until(lambda: waiting(lock) == 1)
    own("again")
    other.join(TIMEOUT_S)
    assert order == ["other", "again"]


def test_owners_go_in_the_order_in_which_they_came(lock: SharedLock) -> None:
    order: list[int] = []

    def own(number: int) -> None:
        with lock.owned():
            order.append(number)

    threads = [threading.Thread(target=own, args=(number,), daemon=True) for number in range(8)]
    with lock.owned():
        for count, thread in enumerate(threads, start=1):
            thread.start()
            wait_until(lambda count=count: waiting(lock) == count)  # type: ignore[misc]
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert order == list(range(8))


def test_an_interrupted_wait_leaves_no_trace(lock: SharedLock) -> None:
    sharer = Holder(lock.shared)
    assert sharer.has_it.wait(TIMEOUT_S)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lock._changed, "wait", _interrupt)
        with pytest.raises(KeyboardInterrupt), lock.owned():
            pytest.fail("two threads have the lock")
    Holder(lock.shared).let_go()
    sharer.let_go()
    Holder(lock.owned).let_go()


def _interrupt() -> None:
    raise KeyboardInterrupt


def test_an_error_inside_lets_go(lock: SharedLock) -> None:
    for hold in (lock.shared, lock.owned):
        with pytest.raises(KeyError), hold():
            raise KeyError
    Holder(lock.owned).let_go()


def test_an_owner_excludes_every_other_holder(lock: SharedLock) -> None:
    inside: list[str] = []
    broken: list[list[str]] = []

    def hold(seed: int) -> None:
        choices: Iterator[float] = iter(random.Random(seed).choices((0.0, 1.0), k=200))
        for choice in choices:
            word, held = ("owner", lock.owned) if choice else ("sharer", lock.shared)
            with held():
                inside.append(word)
                seen = list(inside)
                if "owner" in seen and len(seen) > 1:
                    broken.append(seen)
                time.sleep(0)
                inside.remove(word)

    threads = [threading.Thread(target=hold, args=(seed,)) for seed in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert not broken
    assert not inside
