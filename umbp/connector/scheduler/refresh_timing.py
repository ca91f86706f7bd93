# SPDX-License-Identifier: Apache-2.0
"""Keeps refreshes out of the steps that workers submit before a request's first token is out."""

import attrs

from umbp.connector.metadata import StepMetadata
from umbp.retention.refreshes import Refreshes


@attrs.define(eq=False)
class RefreshTiming:
    """Delays a step's refreshes by a few steps while a request waits for its first token.

    A refresh takes a worker's time before the forward pass, and is rarely urgent.
    ``steps_under_way`` is how many steps vLLM may have in flight, and the longest delay.
    """

    _refreshes: Refreshes
    _steps_under_way: int
    _steps_put_off: int = attrs.field(default=0, init=False)

    def puts_off(self, metadata: StepMetadata, *, computes: bool, starts_requests: bool) -> bool:
        """Returns whether this step's refreshes wait for a later step. Call it once per step.

        They wait only after a request has started, and only if no transfer of the step could evict
        and no waiting request has a hold. ``computes`` says whether the step schedules any token.
        """
        waits = (
            # A client waits for a first token, of this step or of one that is still under way.
            (starts_requests or self._steps_put_off > 0)
            # By then, the token is out. A stream of new requests must not starve the refreshes.
            and self._steps_put_off < self._steps_under_way
            # After a step that computes nothing, the engine may rest for long.
            and computes
            # A store makes room, and could evict just what is not refreshed yet.
            and not metadata.stores
            # So could a load from the disk. An overlapped load finds its objects in memory.
            and all(load.overlap is not None for load in metadata.loads)
            # While requests wait, the plans may have a hold that their prefixes need now.
            and not self._refreshes.held
        )
        self._steps_put_off = self._steps_put_off + 1 if waits else 0
        return waits
