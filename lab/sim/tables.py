# SPDX-License-Identifier: Apache-2.0
"""The block tables of the workers, which they build from the scheduler's output alone.

A worker only appends to a running request's table. It therefore still names the blocks that the
scheduler has taken away, and misses any other change that the scheduler makes in place.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from lab.sim.memory import OracleError

Table = Sequence[Sequence[int]]


class WorkerTables:
    """All workers get the same steps in the same order, so one object serves them all."""

    def __init__(self) -> None:
        self._tables: dict[str, Table] = {}

    def update(self, output: Any) -> Mapping[str, Table]:
        """Takes vLLM's ``SchedulerOutput``, and returns the table of each request in its step."""
        tables = self._tables
        for request_id in output.finished_req_ids.union(output.preempted_req_ids or ()):
            tables.pop(request_id, None)
        for new in output.scheduled_new_reqs:
            tables[new.req_id] = tuple(map(list, new.block_ids))
        cached = output.scheduled_cached_reqs
        resumed = getattr(cached, "resumed_req_ids", ())  # Only for vLLM's first model runner.
        for request_id, added in zip(cached.req_ids, cached.new_block_ids, strict=True):
            if request_id in resumed:
                tables[request_id] = tuple(map(list, added))
            elif request_id not in tables:
                raise OracleError(f"a step continues {request_id}, which the workers do not know")
            elif added is not None:
                # New lists, because a step under way still uses the old ones.
                pairs = zip(tables[request_id], added, strict=True)
                tables[request_id] = tuple([*old, *new] for old, new in pairs)
        return tables
