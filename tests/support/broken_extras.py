# SPDX-License-Identifier: Apache-2.0
"""Copies of the memory backend's pool that each break one rule of an optional method."""

from concurrent.futures import Future
from types import SimpleNamespace

import attrs
from broken_pools import Broken


def raising(method):
    def fail(*_):
        raise RuntimeError("broken")

    return type(f"Raises_{method}", (Broken,), {method: fail})


class RefreshesBackwards(Broken):
    def refresh(self, prefix):
        return super().refresh(attrs.evolve(prefix, keys=prefix.keys[::-1]))


class NeverEndsARefresh(Broken):
    def refresh(self, prefix):
        return Future()


class DropsLowerEpochs(Broken):
    def drop_epoch(self, epoch):
        for one in range(epoch + 1):
            self._manager.drop_epoch(one)


class WrappedPins(Broken):
    """Keeps all rules. Subclasses change one step."""

    def open_pins(self):
        self._pin_objects = super().open_pins()
        return self._pin

    def _pin(self, parts):
        pinned = self._pin_objects(parts)
        return pinned and SimpleNamespace(
            load=lambda *plan, **how: self._start(pinned, *plan, **how), release=pinned.release
        )

    def _start(self, pinned, block_ids, stages, **how):
        return pinned.load(block_ids, stages, **how)


class SortsPinnedBlocks(WrappedPins):
    def _start(self, pinned, block_ids, stages, **how):
        return pinned.load([ids[ids.argsort()] for ids in block_ids], stages, **how)


class PinnedLoadWritesOutside(WrappedPins):
    def _start(self, pinned, *plan, **how):
        self._memory.regions[0].tensor[-1] = 0
        return pinned.load(*plan, **how)


class WaitsForTheStageBefore(WrappedPins):
    def _start(self, pinned, *plan, **how):
        load = pinned.load(*plan, **how)
        return SimpleNamespace(wait_for=lambda stage: load.wait_for(stage - 1))


class CountsQueuedStages(WrappedPins):
    def _start(self, pinned, block_ids, stages, **how):
        load = pinned.load(block_ids, stages, **how)
        return SimpleNamespace(
            wait_for=load.wait_for, seconds=load.seconds, stages_done=lambda: len(stages)
        )


class PinsNothing(WrappedPins):
    def _pin(self, parts):
        pinned = super()._pin(parts)
        pinned.release(was_loaded=False)
        pinned.release = lambda was_loaded: None
        return pinned


class PinsTheFirstPart(WrappedPins):
    def _pin(self, parts):
        return super()._pin(parts[:1])


class NeverReleases(WrappedPins):
    def _pin(self, parts):
        return super()._pin(parts) and SimpleNamespace(release=lambda was_loaded: None)
