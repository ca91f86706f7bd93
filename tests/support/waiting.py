# SPDX-License-Identifier: Apache-2.0
"""Waits for a state that another thread brings about."""

import time
from collections.abc import Callable

PATIENCE_S = 30.0


def until(condition: Callable[[], bool]) -> None:
    give_up_s = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < give_up_s
        time.sleep(0.002)
