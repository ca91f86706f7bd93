# SPDX-License-Identifier: Apache-2.0
"""Checks for the optional methods ``refresh`` and ``drop_epoch``. Their defaults pass."""

from collections.abc import Sequence
from typing import Final

from umbp.backends.base import Prefix, PrefixUse
from umbp.keys import NAMESPACE_BYTES, KeySpace
from umbp.testing.conformance_rig import (
    BIG,
    PATIENCE_S,
    MakePool,
    Rig,
    must_not_raise,
    require,
)


def real_keys(
    count: int, *, epoch: int = 0, namespace: bytes = bytes(NAMESPACE_BYTES)
) -> list[bytes]:
    """Returns keys as an engine makes them."""
    hashes = (number.to_bytes(32, "big") for number in range(count))
    return KeySpace(namespace).keys(hashes, epoch=epoch, group_index=BIG, rank=0)


def refresh(rig: Rig, prefix: Prefix) -> Sequence[bool] | None:
    """Refreshes a prefix and waits. Returns None if the pool cannot tell which keys exist."""
    with must_not_raise("refresh"):
        future = rig.pool.refresh(prefix)
    if future is None:
        return None
    rig.wait_until(future.done, "no answer to a refresh")
    return None if future.cancelled() or future.exception() else future.result()


def check_refresh(make: MakePool, patience_s: float = PATIENCE_S) -> None:
    """A refresh waits for no job, says truthfully which objects exist, and changes none."""
    with Rig(make, patience_s) as rig:
        first, missing, last = keys = real_keys(3)
        content = {block + 2: rig.kv.fill(BIG, block, block) for block in range(2)}
        rig.store_done({first: 0, last: 1})
        for use in (PrefixUse.WAITING, PrefixUse.RUNNING, PrefixUse.IDLE):
            for asked in (keys, keys[1:], []):
                found = refresh(rig, Prefix(asked, use, "request", 1.0))
                require(
                    found is None or list(found) == [key != missing for key in asked],
                    f"of {len(asked)} keys, only the last but one is missing; refresh says {found}",
                )
        require(not rig.exists(missing), "an object is found that was only refreshed")
        job_id = rig.store({BIG: {missing: 0}}, fence=rig.gate)
        rig.wait_until_gated()
        with must_not_raise("refresh"):
            rig.pool.refresh(Prefix(keys))
        rig.open_gate()
        rig.finish(job_id)
        rig.require_loads({first: 2, last: 3}, content)


def check_drop_epoch(make: MakePool, patience_s: float = PATIENCE_S) -> None:
    """Dropping an epoch waits for no job, loses no result, and keeps all other epochs."""
    with Rig(make, patience_s) as rig:
        # Epochs are random numbers, so a lower one may be the current one.
        (lower,), (higher,) = real_keys(1, epoch=1), real_keys(1, epoch=3)
        ended, late = real_keys(2, epoch=2)
        content = {block + 3: rig.kv.fill(BIG, block, block) for block in range(2)}
        rig.store_done({lower: 0, higher: 1, ended: 2})
        job_id = rig.store({BIG: {late: 2}}, fence=rig.gate)
        rig.wait_until_gated()
        with must_not_raise("drop_epoch"):
            rig.pool.drop_epoch(2)
        rig.open_gate()
        rig.finish(job_id)
        with must_not_raise("drop_epoch"):
            rig.pool.drop_epoch(2)
        rig.require_quiet()
        require(all(rig.exist([lower, higher])), "drop_epoch has freed an object of another epoch")
        rig.require_loads({lower: 3, higher: 4}, content)


UPKEEP_CHECKS: Final = (check_refresh, check_drop_epoch)
