# SPDX-License-Identifier: Apache-2.0
"""The variants of umbp to measure: with simulated workers, and with real workers."""

import time
from typing import Any, ClassVar

import numpy as np
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from benchmarks.control_plane.engine import Engine, Shape
from benchmarks.control_plane.peers import Played
from umbp.backends.base import LookupAnswer, LookupClient, LookupQuestion
from umbp.backends.memory import MemoryBackend
from umbp.connector import UMBPConnector
from umbp.connector.metadata import RankResult, WorkerMetadata
from umbp.connector.setup import open_scheduler_side

_PATIENCE_S = 60.0
_POOL_BYTES = 16 << 20


class AtOnce(LookupClient):
    """A ``LookupClient`` that answers at once, and finds everything or nothing.

    Attributes:
        finds: Whether lookups find all objects.
    """

    def __init__(self) -> None:
        self.finds = False
        self._answers: list[LookupAnswer] = []

    def ask(self, question: LookupQuestion) -> None:
        """See ``LookupClient``."""
        present = tuple(np.full(len(part.hashes), self.finds) for part in question.parts)
        self._answers.append(LookupAnswer(question.question_id, present))

    def answers(self, wait_s: float = 0.0) -> list[LookupAnswer]:
        """See ``LookupClient``."""
        answers, self._answers = self._answers, []
        return answers

    def forget(self, question_id: int) -> None:
        """See ``LookupClient``."""
        self._answers = [one for one in self._answers if one.question_id != question_id]

    def close(self) -> None:
        """See ``LookupClient``."""


class PlayedStoreConnector(UMBPConnector):
    """A ``UMBPConnector`` that sends lookups to ``AtOnce`` instead of to workers."""

    def _open_scheduler_side(self, config: Any, keyspace: Any) -> Any:
        self.lookups = AtOnce()
        return open_scheduler_side(
            config,
            keyspace,
            self._vllm_config,
            self._kv_cache_config,
            strict=True,
            open_lookup=lambda *_: self.lookups,
        )


class Umbp(Played):
    """umbp's scheduler side with simulated workers."""

    name = "umbp"
    module = __name__
    type_name = "PlayedStoreConnector"
    finds_any = True

    def options(self, shape: Shape) -> dict[str, Any]:
        """See ``Connector``."""
        return {"backend": "memory"}

    def open(self, engine: Engine) -> None:
        """See ``Connector``."""
        super().open(engine)
        self._lookups = engine.connector.lookups

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        """See ``Connector``."""
        jobs = [plan.job_id for plan in (*metadata.loads, *metadata.stores)]
        answers = [
            WorkerMetadata([RankResult(job_id, rank, True) for job_id in jobs])
            for rank in range(self.ranks)
        ]
        return answers if jobs else [], {plan.request_id for plan in metadata.loads}

    def expect(self, *, found: bool) -> None:
        """See ``Connector``."""
        self._lookups.finds = found


class MemoryElsewhere(MemoryBackend):
    """The ``memory`` backend, with lookups over sockets as if it were in another process."""

    contains_is_local: ClassVar[bool] = False


class SocketStoreConnector(UMBPConnector):
    """A ``UMBPConnector`` that uses sockets even for workers in its own process."""

    @staticmethod
    def _find_backend(name: str) -> type[MemoryElsewhere]:
        return MemoryElsewhere


class UmbpInProcess:
    """umbp with its ``memory`` backend: real workers and pools, in the scheduler's process.

    Args:
        options: Further options for umbp.
        with_workers: Whether there are workers. Without them no lookup gets an answer.
    """

    name = "umbp, in process"
    module = "umbp.connector"
    type_name = "UMBPConnector"
    worker_type: type[UMBPConnector] = UMBPConnector
    finds_any = False

    def __init__(self, *, with_workers: bool = True, **options: Any) -> None:
        self._with_workers = with_workers
        self._options = options
        self.workers: list[Any] = []

    def options(self, shape: Shape) -> dict[str, Any]:
        """See ``Connector``."""
        return {
            "backend": "memory",
            "total_capacity_bytes": _POOL_BYTES * shape.ranks,
            "lookup_timeout_ms": int(_PATIENCE_S * 1000),
            **self._options,
        }

    def open(self, engine: Engine) -> None:
        """See ``Connector``."""
        for rank in range(engine.shape.ranks if self._with_workers else 0):
            worker = self.worker_type(
                engine.rank_config(rank), KVConnectorRole.WORKER, engine.kv_cache_config
            )
            worker.register_kv_caches(engine.kv_caches())
            self.workers.append(worker)

    def execute(self, metadata: Any) -> tuple[list[Any], set[str]]:
        """See ``Connector``."""
        for worker in self.workers:
            worker.bind_connector_metadata(metadata)
            worker.start_load_kv(None)
            worker.wait_for_save()
            worker.clear_connector_metadata()
        jobs = len(metadata.loads) + len(metadata.stores)
        answers, received = [], []
        for worker in self.workers:
            answer, ended = self.wait_for(worker, jobs)
            received.append(ended)
            if answer is not None:
                answers.append(answer)
        return answers, set.intersection(*received) if received else set()

    def wait_for(self, worker: Any, jobs: int) -> tuple[Any, set[str]]:
        """Waits until a worker has reported the results of all its jobs."""
        answer: Any = None
        ended: set[str] = set()
        give_up_s = time.monotonic() + _PATIENCE_S
        while True:
            ended |= worker.get_transfer_results(set()).finished_recving or set()
            more = worker.build_connector_worker_meta()
            if more is not None:
                answer = more if answer is None else answer.aggregate(more)
            if jobs <= (0 if answer is None else len(answer.results)):
                return answer, ended
            if time.monotonic() > give_up_s:
                raise RuntimeError(f"a transfer has not ended within {_PATIENCE_S:g} s")
            time.sleep(0.0001)

    def expect(self, *, found: bool) -> None:
        """See ``Connector``."""

    def close(self) -> None:
        """See ``Connector``."""
        for worker in self.workers:
            worker.shutdown()
        self.workers.clear()


class UmbpOnSockets(UmbpInProcess):
    """``UmbpInProcess`` with lookups over sockets, as if each worker had its own process."""

    name = "umbp, sockets"
    module = __name__
    type_name = "SocketStoreConnector"
    worker_type = SocketStoreConnector
