# SPDX-License-Identifier: Apache-2.0
"""Polls connectors for ended transfers as vLLM 0.35 does.

The worker asks the connector during and between steps. It keeps the results until it returns the
output of a step. One output may therefore carry results from several moments, some of them later
than the step itself.
"""

from collections import deque

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.v1.outputs import KVConnectorOutput


def transfer_results(
    connector: KVConnectorBase_V1, finished_request_ids: set[str]
) -> KVConnectorOutput:
    """Asks a worker's connector which transfers have ended."""
    results = connector.get_transfer_results(finished_request_ids)
    return KVConnectorOutput(
        finished_sending=results.finished_sending,
        finished_recving=results.finished_recving,
        failed_recving=results.failed_recving,
        invalid_block_ids=connector.get_block_ids_with_load_errors(),
    )


class PendingResults:
    """Results that one worker has not returned yet."""

    def __init__(self) -> None:
        # The first step whose output may take them, and the results.
        self._pending: deque[tuple[int, KVConnectorOutput]] = deque()

    def poll(self, connector: KVConnectorBase_V1) -> None:
        """Asks the connector between steps. Fetches its metadata only if a transfer has ended."""
        found = transfer_results(connector, set())
        if found.finished_recving or found.finished_sending or found.invalid_block_ids:
            found.kv_connector_worker_meta = connector.build_connector_worker_meta()
            self.add(found)

    def add(self, results: KVConnectorOutput, *, first_step: int = 0) -> None:
        """Keeps results.

        Args:
            results: The results.
            first_step: The first step whose output may carry them. Results of synchronous loads
                belong to the step that reads the KV.
        """
        if self._pending:
            first_step = max(first_step, self._pending[-1][0])
        if self._pending and self._pending[-1][0] == first_step:
            join(self._pending[-1][1], results)
        else:
            self._pending.append((first_step, results))

    def take(self, step: int) -> KVConnectorOutput:
        """Returns the results that the output of a step carries."""
        taken = KVConnectorOutput(finished_sending=set(), finished_recving=set())
        while self._pending and self._pending[0][0] <= step:
            join(taken, self._pending.popleft()[1])
        return taken


def join(earlier: KVConnectorOutput, later: KVConnectorOutput) -> None:
    """Adds later results to earlier ones."""
    earlier.finished_sending = (earlier.finished_sending or set()) | (
        later.finished_sending or set()
    )
    earlier.finished_recving = (earlier.finished_recving or set()) | (
        later.finished_recving or set()
    )
    earlier.failed_recving = earlier.failed_recving | later.failed_recving
    earlier.invalid_block_ids = earlier.invalid_block_ids | later.invalid_block_ids
    said, added = earlier.kv_connector_worker_meta, later.kv_connector_worker_meta
    if said is None or added is None:
        earlier.kv_connector_worker_meta = said or added
    else:
        earlier.kv_connector_worker_meta = said.aggregate(added)
