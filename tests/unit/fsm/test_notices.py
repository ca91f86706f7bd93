# SPDX-License-Identifier: Apache-2.0
"""What the core tells retention."""

from umbp.fsm import (
    BlocksGranted,
    EpochRaised,
    NotePhase,
    NoteReset,
    NoteTransfer,
    Preempted,
    RequestArrived,
)

from .driver import PROMPT, UNIT, Driver


def heard(driver):
    """Returns the notices since the last call, as words."""
    names = {NoteReset: "reset", NoteTransfer: "transfer"}
    notices, driver.notices = driver.notices, []
    return [one.phase.value if type(one) is NotePhase else names[type(one)] for one in notices]


def arrived(priority=0):
    driver = Driver()
    driver.give(RequestArrived("a", None, tokens=PROMPT, priority=priority))
    return driver


def test_a_request_starts_after_its_load_and_is_drained_after_its_last_store():
    driver = arrived()
    driver.find(UNIT)
    load = driver.send(driver.load(0, UNIT))
    assert heard(driver) == ["waiting", "admitted"]
    driver.succeed(load)
    assert heard(driver) == ["transfer", "started"]
    store = driver.send(driver.fill(UNIT, 2 * UNIT))
    driver.finish()
    assert heard(driver) == ["ended"]
    driver.succeed(store)
    assert heard(driver) == ["transfer", "drained"]


def test_a_request_waits_with_its_length_also_after_a_preemption():
    driver = arrived(priority=7)
    driver.give(BlocksGranted("a"))
    driver.run()
    driver.give(Preempted("a", PROMPT + 5))
    first, *_, last = driver.notices
    assert (first.tokens, first.priority, last.tokens) == (PROMPT, 7, PROMPT + 5)
    driver.finish()
    assert heard(driver) == ["waiting", "admitted", "started", "waiting", "aborted", "drained"]


def test_a_request_from_before_a_reset_neither_starts_nor_is_drained():
    driver = arrived()
    driver.find(UNIT)
    load = driver.send(driver.load(0, UNIT))
    heard(driver)
    driver.give(EpochRaised(local_cache_kept=False))
    driver.succeed(load)
    driver.finish()
    assert heard(driver) == ["reset", "transfer", "outdated", "ended"]
