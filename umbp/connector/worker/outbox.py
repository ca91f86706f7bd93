# SPDX-License-Identifier: Apache-2.0
"""Queues a worker's reports on its loads and stores, until vLLM fetches them."""

from umbp.backends.base import JobResult, TransferOutcome
from umbp.connector.metadata import RankResult, StepMetadata, TransferPlan, unpack_ids
from umbp.connector.redelivery import WorkerMail
from umbp.fsm.jobs import JobStatus, LoadReport, Report, unheard_report
from umbp.keys import PREFIX_BYTES


class Outbox:
    """Queues job results for umbp's scheduler side, and finished or failed loads for vLLM."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._mail: WorkerMail[tuple[TransferPlan, Report, RankResult]] = WorkerMail(rank)
        self._received: set[str] = set()
        self._failed: set[str] = set()
        self._error_blocks: set[int] = set()
        self._results: list[RankResult] = []

    def catch_up(self, metadata: StepMetadata) -> None:
        """Fails the transfers of steps that this worker has missed, and repeats unheard results."""
        for missed in self._mail.open(metadata):
            for plan in (*missed.loads, *missed.refused):
                self._put_missed(plan, is_awaited=not (plan.synchronous or plan.is_promised))
            for plan in missed.stores:
                self._put_missed(plan, is_awaited=False)
        if metadata.repeat is not None:
            for plan, report, rank_result in self._mail.unheard(metadata.repeat):
                self._results.append(rank_result)
                if report.to_vllm is not LoadReport.INVALID:  # The blocks have new owners by now.
                    self._tell_vllm(plan, report)

    def put(self, plan: TransferPlan, report: Report, result: JobResult) -> RankResult:
        """Queues and returns a job's ``RankResult``. Also queues what ``report`` has for vLLM."""
        self._tell_vllm(plan, report)
        rank_result = RankResult(
            plan.job_id,
            self._rank,
            succeeded=report.to_scheduler in (JobStatus.SUCCEEDED, JobStatus.ARRIVING),
            attempted=result.outcome is not TransferOutcome.NOT_ATTEMPTED,
            bytes_moved=result.bytes_moved,
            failed_hashes=[key[PREFIX_BYTES:] for key in result.failed_keys],
            reason=result.reason,
            stalled=report.to_scheduler is JobStatus.STALLED,
            arriving=report.to_scheduler is JobStatus.ARRIVING,
        )
        rank_result.serial = self._mail.keep((plan, report, rank_result))
        self._results.append(rank_result)
        return rank_result

    def take_loads(self) -> tuple[set[str], set[str]]:
        """Returns the ids of all requests whose load has ended, and of those where it failed."""
        received, self._received = self._received, set()
        failed, self._failed = self._failed, set()
        return received, failed

    def take_error_blocks(self) -> set[int]:
        """Returns the blocks of synchronous loads that have failed."""
        blocks, self._error_blocks = self._error_blocks, set()
        return blocks

    def take_results(self) -> list[RankResult]:
        rank_results, self._results = self._results, []
        return rank_results

    def _put_missed(self, plan: TransferPlan, *, is_awaited: bool) -> None:
        result = JobResult(plan.job_id, TransferOutcome.NOT_ATTEMPTED, reason="missed")
        self.put(plan, unheard_report(is_awaited=is_awaited), result)

    def _tell_vllm(self, plan: TransferPlan, report: Report) -> None:
        if report.to_vllm is LoadReport.INVALID:
            for part in plan.parts:
                self._error_blocks.update(unpack_ids(part.block_ids).tolist())
        elif report.to_vllm is not None:
            self._received.add(plan.request_id)
            if report.to_vllm is LoadReport.FAILED:
                self._failed.add(plan.request_id)
