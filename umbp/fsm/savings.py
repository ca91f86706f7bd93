# SPDX-License-Identifier: Apache-2.0
"""Counts the time that hits save when they pass other requests, less the time that they take."""

import math

import attrs


@attrs.define
class Savings:
    """Runs down only while a request gives way. vLLM alone would have spent it on prefills."""

    # While it runs down, when it will be used up. Otherwise, how much is left.
    _until_s: float = -math.inf
    _kept_s: float = 0.0

    def are_left(self, now_s: float) -> bool:
        return self._kept_s > 0 or now_s < self._until_s

    def add(self, seconds: float, now_s: float) -> None:
        self._until_s = max(self._until_s, now_s) + seconds

    def spend(self, now_s: float) -> None:
        """Lets it run down, because a request gives way."""
        if self._kept_s:
            self.add(self._kept_s, now_s)
            self._kept_s = 0.0

    def pause(self, now_s: float) -> None:
        """Keeps what is left, because a request that has given way takes its turn."""
        self._kept_s += max(0.0, self._until_s - now_s)
        self._until_s = -math.inf
