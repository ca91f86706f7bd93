# SPDX-License-Identifier: Apache-2.0
"""Pauses the copies of an engine in real time, as AMD's driver does. No option is set for that."""

import random
import time
from typing import Final

from soak.engines import held_copies
from soak.engines.session import Session
from soak.engines.users import Users

_PAUSES_S: Final = (24, 35, 35, 65)
"""Below ``timeout_ms``, above it, and above twice that. A request may take only 90 s."""
_REST_S: Final = 3.0


def pause_gpu(session: Session, users: Users, chance: random.Random) -> None:
    """Answers must be right during the pause. Afterwards, old and new prompts must hit."""
    stored = [users.new_request() for _ in range(3)]
    session.ask(stored)
    session.empty_gpu()
    seconds, waiting = chance.choice(_PAUSES_S), stored[: chance.choice((0, 1, 3, 3))]
    end_s, log = time.monotonic() + seconds, session.engine.process.log
    session.tally.note(f"for {seconds} s, with {len(waiting)} restores")
    with session.promises.suspended():
        with held_copies.holding(log, *held_copies.KINDS, seconds=seconds) as is_held:
            while time.monotonic() < end_s:
                session.ask([*waiting, users.new_request()])
                waiting = []
                time.sleep(_REST_S)
            session.tally.counts["pauses that have met a copy"] += is_held()
        session.wait_for_stores()
    session.empty_gpu()
    session.ask(later := [users.new_request()])
    session.empty_gpu()
    session.ask([*stored, *later])
    session.settle()
