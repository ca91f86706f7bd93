# SPDX-License-Identifier: Apache-2.0
"""The scheduler promises no load to a step unless a rank in another process has pinned in time."""

import threading
from unittest import mock

import pytest

from umbp.backends.base import LookupPart, LookupQuestion
from umbp.backends.lookup import pins
from umbp.keys import KeySpace

PATIENCE_S = 30
KEYSPACE = KeySpace(bytes(16))


class Rank:
    def __init__(self, path):
        self.may_answer, self.is_asked = threading.Event(), threading.Event()
        self.objects = mock.Mock()
        self.table = pins.PinTable(self._pin, lambda question: question.parts)
        self.server = pins.PinServer(self.table, keyspace=KEYSPACE, rank=0, path=path)
        del pins._LOCAL_TABLES[path]  # So the client takes it for a rank of another process.
        self.client = pins.PinClient([path], KEYSPACE.namespace, PATIENCE_S * 1000)

    def _pin(self, _):
        self.is_asked.set()
        self.may_answer.wait(PATIENCE_S)
        return self.objects

    def ask(self, number, wait_s):
        return self.client.pin(LookupQuestion(number, 0, (LookupPart(0, [bytes(32)]),)), wait_s)


@pytest.fixture
def rank(tmp_path_factory):
    rank = Rank(tmp_path_factory.mktemp("pins") / "0")
    yield rank
    rank.may_answer.set()
    rank.client.close()
    rank.server.close()


def test_a_step_without_time_left_asks_no_rank(rank):
    rank.may_answer.set()
    assert not rank.ask(1, 0)
    assert rank.ask(2, PATIENCE_S)
    assert (rank.table.take(1), rank.table.take(2)) == (None, rank.objects)


def test_a_pin_that_comes_too_late_is_released_and_answers_no_later_question(rank):
    rank.may_answer.set()
    assert rank.ask(1, PATIENCE_S)
    assert rank.table.take(1)
    rank.may_answer.clear()
    rank.is_asked.clear()
    assert not rank.ask(2, 0.01)
    assert rank.is_asked.wait(PATIENCE_S)
    rank.table.expire(3)
    rank.may_answer.set()
    assert not rank.ask(3, PATIENCE_S)
    assert rank.objects.release.call_count == 2
