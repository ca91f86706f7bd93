# SPDX-License-Identifier: Apache-2.0
"""A pause of a GPU's copies, as AMD's driver makes when Linux moves a page of the pool.

A real pause also stops the steps. Here they go on, so they can reuse any block that is not pinned.
"""

from collections.abc import Callable

import attrs

from lab.sim.clock import VirtualClock


@attrs.define(eq=False)
class GpuPause:
    """Holds the copies of one rank."""

    _clock: VirtualClock
    _held: list[Callable[[], None]] | None = attrs.field(default=None, init=False)

    @property
    def is_on(self) -> bool:
        return self._held is not None

    def begin(self, seconds: float) -> None:
        """Begins a pause, unless one is on."""
        if self._held is None:
            held: list[Callable[[], None]] = []
            self._held = held
            self._clock.call_in(seconds, lambda: self.end() if self._held is held else None)

    def holds(self, go_on: Callable[[], None]) -> bool:
        """Returns whether a pause is on. If so, calls ``go_on`` at its end."""
        if self._held is not None:
            self._held.append(go_on)
        return self.is_on

    def end(self) -> None:
        held, self._held = self._held or [], None
        for go_on in held:
            go_on()
