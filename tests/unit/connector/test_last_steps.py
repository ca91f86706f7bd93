# SPDX-License-Identifier: Apache-2.0
"""The steps before a shutdown never keep an engine from shutting down."""

import os
from types import SimpleNamespace
from unittest import mock

import pytest

from umbp.connector.vllm_compat import last_steps


class Engine:
    """Its stores end after three steps."""

    def __init__(self, **fields):
        self.steps, self.shutdowns, self.steps_under_way, self.batch_queue = 0, 0, 0, None
        self.scheduler = SimpleNamespace(has_unfinished_requests=lambda: False)
        vars(self).update(fields)

    def step_fn(self):
        self.steps, self.steps_under_way = self.steps + 1, 0

    def shutdown(self):
        self.shutdowns += 1

    def is_sleeping(self):
        return False

    def store_deferred(self):
        pass

    def has_open_transfers(self):
        return self.steps < 3


def patched(engine):
    with mock.patch.object(last_steps, "calling_object", return_value=engine):
        return last_steps.store_before_shutdown(engine)


@pytest.mark.parametrize(
    ("fields", "steps"),
    [
        ({}, 3),
        ({"steps_under_way": 1, "batch_queue": ["step"]}, 3),
        ({"steps_under_way": 1}, 0),
        ({"is_sleeping": lambda: True}, 0),
        ({"step_fn": lambda: 1 / 0}, 0),
    ],
    ids=["idle", "a step under way", "a step has failed", "asleep", "no workers"],
)
def test_only_a_healthy_engine_runs_steps(fields, steps):
    engine = Engine(**fields)
    with patched(engine):
        engine.shutdown()
    assert (engine.steps, engine.shutdowns) == (steps, 1)


def test_a_store_that_hangs_delays_only_the_first_call(monkeypatch, caplog):
    monkeypatch.setattr(last_steps, "TIMEOUT_S", 0.01)
    engine = Engine(has_open_transfers=lambda: True)
    with patched(engine):
        engine.shutdown()
        engine.shutdown()
    assert (engine.shutdowns, caplog.text.count("was not stored within")) == (2, 1)


def test_a_forked_process_runs_no_step():
    engine = Engine()
    with patched(engine), mock.patch.object(os, "getpid", return_value=0):
        engine.shutdown()
    assert (engine.steps, engine.shutdowns) == (0, 1)
