# SPDX-License-Identifier: Apache-2.0
"""Gives the steps of vLLM's real scheduler, and a connector's copies, their modelled time.

To save CPU time, the scheduler hears of an answer only where it fills a block, and steps that only
decode are run as one.
"""

import functools
import hashlib
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import attrs
import numpy as np
from vllm.v1.request import Request, RequestStatus

from benchmarks.hits.clock.disk import TimedDisk
from benchmarks.hits.clock.jobs import Blocks, Job
from benchmarks.hits.clock.times import Times
from benchmarks.hits.connectors import Counted
from benchmarks.hits.reports import Report, take_due
from lab.builder import fixed_output, make_request
from lab.releases import vllm_is_before

_EMPTY_STEP_S: Final = 0.001
_ARRIVAL_S: Final = 0.003
"""A new request waits this long for the end of a step that only decodes."""
_TIMERS_S: Final = 2.0
"""While an engine has requests, it runs a step at least this often, for a connector's timers."""
_ROUNDING: Final = 1e-6
_TAKES_ARRAYS: Final = not vllm_is_before(0, 36)


@attrs.frozen
class _Step:
    """``decode_s`` is the time for a token of each decoding job, or None beside a prefill."""

    output: Any
    begun_s: float
    decoding: list[Job]
    decode_s: float | None


@functools.cache
def _block_hash(block_id: int) -> bytes:
    """A trace gives each prefix an id, so no tokens need to be hashed."""
    return hashlib.sha256(block_id.to_bytes(8, "little")).digest()


class TimedEngine:
    """Call ``act`` when the time is ``next_s``. ``on_end`` gets each job whose answer has ended."""

    def __init__(
        self,
        scheduler: Any,
        connector: Counted,
        times: Times,
        blocks: Blocks,
        on_end: Callable[[Job], None],
    ) -> None:
        self.next_s = math.inf
        self.failed_loads = 0
        self.jobs: dict[str, Job] = {}
        self._scheduler, self.connector, self._on_end = scheduler, connector, on_end
        self._times, self._blocks = times, blocks
        self._reports: deque[Report] = deque()
        self.disk = connector if isinstance(connector, TimedDisk) else None
        # A load from the disk delays no other transfer.
        self._disk_reports: deque[Report] = deque()
        self._step: _Step | None = None
        self._loads_end_s = self._stores_end_s = 0.0
        self._has_arrival = False
        self._prefill_interval = getattr(scheduler.scheduler_config, "prefill_schedule_interval", 1)
        self._step_count = 0
        self._ended_steps = 0.0

    def steps_until(self, now_s: float) -> float:
        """Returns how many steps a real engine would have run, where this one runs many as one."""
        step = self._step
        if step is None or not (step.decoding and step.decode_s):
            return self._ended_steps
        return self._ended_steps + (now_s - step.begun_s) / step.decode_s

    def add(self, request_id: str, job: Job) -> None:
        """Puts a job into vLLM's queue."""
        turn, unit = job.turn, self._blocks.hash_tokens
        hashes = list(map(_block_hash, turn.blocks + turn.answer))
        # No connector may know where the answer ends.
        room = self._scheduler.max_model_len - turn.tokens
        request = make_request(
            request_id,
            np.zeros(turn.tokens, np.int32) if _TAKES_ARRAYS else [0] * turn.tokens,
            room,
            lambda one: hashes[len(one.block_hashes) : one.num_tokens // unit],
            sampling={"ignore_eos": False},
            arrival_time=job.arrived_s,
            priority=job.priority,
        )
        self._scheduler.add_request(request)
        self.jobs[request_id] = job
        job.arrived_step = self.steps_until(job.arrived_s)
        self._wake(job.arrived_s)

    def abort(self, request_id: str, now_s: float) -> None:
        """Ends a job whose client has given up."""
        self._scheduler.finish_requests(request_id, RequestStatus.FINISHED_ABORTED)
        del self.jobs[request_id]
        self._wake(now_s)

    def _wake(self, now_s: float) -> None:
        self._has_arrival = True
        if self._step is None or self._step.decode_s is not None:
            self.next_s = min(self.next_s, now_s + _ARRIVAL_S)

    def act(self, now_s: float) -> None:
        """Ends the last step, and begins the next."""
        if self.disk is not None:
            self.disk.pass_time(now_s)
        has_news = self._step is not None and self._complete(self._step, now_s)
        count = len(self.jobs)
        running = list(self._scheduler.running)
        decoding = {one.request_id: job for one in running if (job := self._decode(one, now_s))}
        self._step_count += 1
        if self._step_count % self._prefill_interval:
            output, has_news = self._scheduler.schedule(throttle_prefills=True), True
        else:
            output = self._scheduler.schedule()
        for request_id in output.preempted_req_ids or ():
            decoding.pop(request_id, None)
        prefill_s = sum(map(self._prefill_s, output.num_scheduled_tokens.items()))
        has_news |= self._transfer(output, now_s) or len(self.jobs) < count or self._has_arrival
        self._has_arrival = False
        jobs = list(decoding.values())
        decode_s = self._times.decode_s(len(jobs), sum(one.reached for one in jobs))
        self._step = _Step(output, now_s, jobs, None if prefill_s else decode_s)
        if prefill_s:
            self.next_s = now_s + self._times.mixed_s(decode_s, prefill_s)
        elif has_news or output.num_scheduled_tokens:
            # A connector may put a request off for a step, so only an idle step is drawn out.
            self.next_s = now_s + (decode_s if jobs else _EMPTY_STEP_S)
        else:
            events = [now_s + max(1, one.tokens_to_event) * decode_s for one in jobs]
            events += [one[0].due_s for one in (self._reports, self._disk_reports) if one]
            events += [now_s + _TIMERS_S] if self.jobs else []
            self.next_s = max(now_s + _EMPTY_STEP_S, min(events, default=math.inf))

    def _complete(self, step: _Step, now_s: float) -> bool:
        """Hands vLLM the results of a step. Returns whether a transfer has ended."""
        self._ended_steps = max(self._ended_steps + 1, self.steps_until(now_s))
        for job in step.decoding:
            job.reached += (now_s - step.begun_s) / step.decode_s if step.decode_s else 1
        while self._disk_reports and self._disk_reports[0].due_s <= now_s:
            self._reports.appendleft(self._disk_reports.popleft())
        open_count = len(self._reports)
        report = take_due(self._reports, now_s)
        self.failed_loads += len(report.failed_recving)
        result = fixed_output(self._scheduler, step.output, report)
        self._scheduler.update_from_output(step.output, result)
        return len(self._reports) < open_count

    def _decode(self, request: Request, now_s: float) -> Job | None:
        """Lets a running request go on with its answer. Returns its job if it still decodes."""
        job = self.jobs[request.request_id]
        if request.num_computed_tokens < request.num_tokens:
            is_prefill = job.first_s is None or request.num_computed_tokens < job.had_tokens
            return None if is_prefill else job
        if job.first_s is None:
            job.begin_answer(now_s, self._blocks)
            job.first_step = self._ended_steps
        if job.tokens_to_event > _ROUNDING:
            return job
        if job.stops:
            request.append_output_token_ids([0] * (job.stops.popleft() - request.num_tokens))
            return job
        job.ended_s = now_s
        self._scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_STOPPED)
        self._on_end(self.jobs.pop(request.request_id))
        return None

    def _prefill_s(self, scheduled: tuple[str, int]) -> float:
        request_id, count = scheduled
        end = self._scheduler.requests[request_id].num_computed_tokens
        return self._times.prefill_s(*self.jobs[request_id].compute(end - count, end, self._blocks))

    def _transfer(self, output: Any, now_s: float) -> bool:
        """Runs a step's transfers at once, but reports them only when the link would be done.

        Returns whether the connector had any work.
        """
        connector, due_s = self.connector, now_s
        stored, loaded = connector.stored, connector.loaded
        answers, received = connector.execute(output.kv_connector_metadata)
        if not (answers or received):
            # umbp spreads its refreshes over steps.
            return bool(getattr(output.kv_connector_metadata, "refreshes", None))
        block_s = self._times.copy_s(self._blocks.tokens)
        if count := connector.loaded - loaded:
            due_s = self._loads_end_s = max(self._loads_end_s, now_s) + count * block_s
        if count := connector.stored - stored:
            self._stores_end_s = max(self._stores_end_s, now_s) + count * block_s
            due_s = max(due_s, self._stores_end_s)
        report = Report(due_s, answers, received, connector.failed)
        if self.disk is not None:
            report, late = self.disk.split(report)
            self._disk_reports += late
        self._reports.append(report)
        return True
