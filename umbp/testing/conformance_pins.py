# SPDX-License-Identifier: Apache-2.0
"""Checks for ``umbp.backends.layered``. A pool whose ``open_pins`` returns None passes.

vLLM computes with a pinned load before it has ended, so a fault here gives wrong tokens.
"""

import itertools
from collections.abc import Sequence
from typing import Final

import numpy as np

from umbp.backends.base import TransferOutcome
from umbp.backends.layered import Cut, GroupKeys, LayeredLoad, PinnedObjects, PinObjects, Stage
from umbp.testing.conformance_rig import (
    BIG,
    PATIENCE_S,
    SMALL,
    MakePool,
    Rig,
    must_not_raise,
    require,
)
from umbp.testing.conformance_upkeep import real_keys
from umbp.testing.kv_memory import KVShape

_GROUPS: Final = (SMALL, BIG)
"""The group of each part. They differ from the indexes of the parts."""
_TARGETS: Final = ((6,), (7, 4, 5))
_ROOM: Final = 8


def check_pins_load_in_stages(make: MakePool, patience_s: float = PATIENCE_S) -> None:
    """A stage's bytes are there when it was waited for or counts as done. No others change."""
    for shape in KVShape:
        with Rig(make, patience_s, shape=shape) as rig:
            if (pin_objects := _open_pins(rig)) is None:
                return
            for is_urgent in (True, False):
                _load_in_stages(rig, pin_objects, is_urgent=is_urgent)


def _load_in_stages(rig: Rig, pin_objects: PinObjects, *, is_urgent: bool) -> None:
    rig.kv.scribble(1)
    before, (small, *big) = rig.kv.snapshot(), real_keys(4)
    rig.finish(rig.store({SMALL: {small: 0}, BIG: dict(zip(big, itertools.count()))}))
    size = rig.object_bytes(BIG)
    stages = [
        [Cut(1, 2, 3, ((0, size),)), Cut(1, 0, 2, ((0, 16), (6144, 12304)))],
        [Cut(1, 0, 2, ((16, 6144),)), Cut(0, 0, 1, ((0, rig.object_bytes(SMALL)),))],
        [Cut(1, 0, 2, ((12304, size),))],
    ]
    replaced = {
        (group, block): rig.kv.read(group, block)
        for group, blocks in zip(_GROUPS, _TARGETS, strict=True)
        for block in blocks
    }
    pinned = _pin(rig, pin_objects, [(SMALL, [small]), (BIG, big)])
    with must_not_raise("a pinned load"):
        targets = list(map(np.array, _TARGETS))
        load = pinned.load(targets, stages, is_urgent=is_urgent, is_fenced=not is_urgent)
        # On a CPU, the thread that calls ``wait_for`` is the device.
        for stage in (0, 2) if is_urgent else ():
            load.wait_for(stage)
            _require_stages(rig, stages[: stage + 1], "was waited for")
        rig.wait_until(lambda: _has_ended(rig, load, stages), "no answer from a pinned load")
        require(load.seconds() >= 0, f"a pinned load took {load.seconds()} s")
        require(getattr(load, "can_copy", lambda: True)(), "a load that has ended cannot copy")
        pinned.release(was_loaded=True)
    for (group, block), content in replaced.items():
        rig.kv.write(group, block, content)
    require(rig.kv.snapshot() == before, "a pinned load wrote outside of its blocks")


def _has_ended(rig: Rig, load: LayeredLoad, stages: Sequence[Stage]) -> bool:
    done = load.stages_done()
    _require_stages(rig, stages[:done], "counts as done")
    return done == len(stages)


def _require_stages(rig: Rig, stages: Sequence[Stage], why: str) -> None:
    """Object ``n`` of a part was stored from block ``n``."""
    for cut in itertools.chain(*stages):
        group = _GROUPS[cut.part]
        for at in range(cut.first, cut.end):
            stored, loaded = rig.kv.read(group, at), rig.kv.read(group, _TARGETS[cut.part][at])
            require(
                all(loaded[begin:end] == stored[begin:end] for begin, end in cut.spans),
                f"{cut} has wrong bytes, although its stage {why}",
            )


def check_pins_keep_objects(make: MakePool, patience_s: float = PATIENCE_S) -> None:
    """A pinned object outlasts another pin's release, a full pool, and the end of its epoch."""
    with Rig(make, patience_s, object_count=_ROOM) as rig:
        if (pin_objects := _open_pins(rig)) is None:
            return
        (key,), content = real_keys(1), rig.kv.fill(BIG, 0, 1)
        rig.store_done({key: 0})
        other, pinned = (_pin(rig, pin_objects, [(BIG, [key])]) for _ in range(2))
        with must_not_raise("release"):
            other.release(was_loaded=False)
        for count, later in enumerate(real_keys(4 * _ROOM, epoch=1)):
            if count == 2 * _ROOM:
                with must_not_raise("drop_epoch"):
                    rig.pool.drop_epoch(0)
            _store(rig, later)
        with must_not_raise("a pinned load"):
            whole = Cut(0, 0, 1, ((0, len(content)),))
            load = pinned.load([np.array([2])], [[whole]], is_urgent=True, is_fenced=False)
            rig.wait_until(load.stages_done, "no answer from a pinned load")
            pinned.release(was_loaded=True)
        rig.require_blocks(BIG, {2: content})


def check_pins_all_or_none(make: MakePool, patience_s: float = PATIENCE_S) -> None:
    """A missing object refuses the whole pin. Neither that nor a released pin takes room."""
    with Rig(make, patience_s, object_count=_ROOM) as rig:
        if (pin_objects := _open_pins(rig)) is None:
            return
        missing, *keys = real_keys(3 * _ROOM)
        for key in keys:
            _store(rig, key)
            with must_not_raise("pinning"):
                for parts in ([(BIG, [key, missing])], [(BIG, [key]), (SMALL, [missing])]):
                    require(pin_objects(parts) is None, "a missing object was pinned")
                _pin(rig, pin_objects, [(BIG, [key])]).release(was_loaded=False)


def _open_pins(rig: Rig) -> PinObjects | None:
    with must_not_raise("open_pins"):
        return rig.pool.open_pins()


def _pin(rig: Rig, pin_objects: PinObjects, parts: GroupKeys) -> PinnedObjects:
    """Tries again, because a busy pool may give up."""
    with must_not_raise("pinning"):
        return rig.wait_until(lambda: pin_objects(parts), "stored objects are never pinned")


def _store(rig: Rig, key: bytes) -> None:
    """Tries again, because a pool may release pins in the background."""
    rig.wait_until(
        lambda: rig.finish(rig.store({BIG: {key: 1}})).outcome is TransferOutcome.DONE,
        "pins that were refused or released are never evicted",
    )


PIN_CHECKS: Final = (check_pins_load_in_stages, check_pins_keep_objects, check_pins_all_or_none)
