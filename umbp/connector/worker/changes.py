# SPDX-License-Identifier: Apache-2.0
"""Notices in a worker when the model changes after the start.

After a change, keys no longer say what has computed a block. So the worker refuses all transfers
and tells the scheduler, which moves the engine to a random epoch of its own. The engine keeps using
its pool, but finds no earlier KV there, and no other engine finds the new KV.

umbp hears of vLLM's own ways to load weights. Any other change shows in a snapshot. The worker
takes one whenever vLLM alone could have no old KV: in its first step, and after a reset. It also
looks after a program's call. Where a change may not show, a reset or a call counts as one.

Without a reset, vLLM alone keeps its old KV, and so does a private pool. But a shared pool must get
no new KV under an old name. So only there, a change counts at once.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

import attrs

from umbp.connector.identity.adapter_watch import AdapterWatch
from umbp.connector.identity.snapshots import Snapshot, Snapshots
from umbp.connector.identity.tensor_use import TensorUse
from umbp.connector.metadata import ModelChange, StepMetadata, WorkerMetadata
from umbp.connector.vllm_compat import calls, running
from umbp.connector.vllm_compat.first_token import repeat_first_tokens
from umbp.connector.worker.side import WorkerSide


class ModelWatch:
    """Watches one of vLLM's workers. ``is_shared``: other engines may find its KV."""

    def __init__(self, worker: Any, side: WorkerSide, timeout_s: float, *, is_shared: bool) -> None:
        self._side = side
        self._is_shared = is_shared
        self._snapshots = Snapshots(worker)
        self._weights: Snapshot | None = None  # None: unknown.
        self._is_first = True
        self._was_called = False  # Since the last snapshot, by a call that may have written.
        self._was_handed_out = False  # By ``apply_model``, since the last reset.
        self._found: str | None = None  # A change that may have to wait for a reset.
        self._epoch: int | None = None
        self._has_computed = False  # In this epoch.
        self._reason: str | None = None
        self._reported: ModelChange | None = None
        self._version = 0
        self._unreported: ModelChange | None = None
        self._adapters = AdapterWatch(worker, side.rank, timeout_s, is_shared=is_shared)
        self._hooks = running.watch_worker(
            worker,
            on_write=self._before_write,
            around_access=self._around_apply_model,
            load_adapter=self._adapters.load,
        )
        self._hooks.enter_context(calls.around_calls(self._around_call))
        self._hooks.enter_context(repeat_first_tokens(worker.model_runner))
        side.may_refuse = True

    def end_start(self) -> None:
        """Notes the model that the namespace stands for. vLLM's warm-up may have moved weights."""
        self._adapters.end_start()
        self._snapshots.end_start()
        if self._is_shared:
            self._weights = self._snapshots.take()

    def begin_step(self, metadata: StepMetadata) -> None:
        """Decides whether the step's transfers may run."""
        if metadata.epoch != self._epoch:
            self._epoch, self._has_computed = metadata.epoch, False
        is_due = self._side.may_refuse or (self._was_called and not metadata.is_idle)
        # While the engine sleeps, its weights may not be mapped.
        checks = metadata.was_reset or (is_due and not self._side.is_asleep)
        self._adapters.begin_step(metadata, checks_weights=checks)
        if checks:
            self._check(was_reset=metadata.was_reset)
            self._side.may_refuse = False
        self._snapshots.begin_step(computes=not metadata.is_idle)
        if metadata.model_version and self._is_shared:
            self._is_shared = False
            self._side.follows_shared_epoch = False
        if metadata.lost:
            self._unreported = self._reported  # The scheduler ignores one that it has heard of.
        self._version = max(self._version, metadata.model_version)
        self._settle()
        if self._version == metadata.model_version:
            self._side.refusal = None
        self._has_computed |= not metadata.is_idle

    def completed(self, answers: WorkerMetadata | None) -> WorkerMetadata | None:
        """Adds the changes that the scheduler has not heard of to a step's answers."""
        self._snapshots.end_step()
        adapters = self._adapters.take_reports()
        if self._unreported is None and not adapters:
            return answers
        change, self._unreported = self._unreported, None
        return attrs.evolve(
            answers or WorkerMetadata([]), changes=(change,) if change else (), adapters=adapters
        )

    def close(self) -> None:
        self._hooks.close()
        self._adapters.close()
        self._snapshots.close()
        self._weights = None

    def _before_write(self) -> None:
        self._weights = None
        self._changed("vLLM has loaded weights again")

    def _changed(self, reason: str) -> None:
        self._reason = self._side.refusal = self._reason or reason

    def _settle(self) -> None:
        reason, self._reason = self._reason, None
        # After a reset, a private epoch has no KV yet, and serves the new weights as well as any.
        if reason is not None and (self._is_shared or self._has_computed):
            self._version += 1
            self._found = None
            self._unreported = ModelChange(self._version, self._has_computed, reason)
            self._reported = self._unreported

    def _around_apply_model(self) -> contextlib.AbstractContextManager[None]:
        self._was_handed_out = True
        return self._around_call()

    @contextlib.contextmanager
    def _around_call(self) -> Iterator[None]:
        before, use = self._snapshots.attributes(), TensorUse()
        try:
            with use:
                yield
        finally:
            now = self._snapshots.attributes()
            self._found = self._found or self._snapshots.edit(before, now, use.written)
            uses_tensors = use.has_happened or now.tensors != before.tensors
            # A call that only reports a status costs no read. But a hook may obey any variable.
            if uses_tensors or self._found or self._snapshots.foreign_code(before):
                self._was_called = True
                self._side.may_refuse |= self._is_shared

    def _check(self, *, was_reset: bool) -> None:
        """Finds the changes that umbp has not heard of."""
        snapshots, before = self._snapshots, self._weights
        counts = was_reset or self._is_shared or not self._has_computed
        if not counts and (self._found or before is None or before.caveat):
            self._was_called = False
            return  # The next reset will count as a change anyway.
        is_of_use = snapshots.sees_all_weights or (self._is_first and self._is_shared)
        now = self._weights = snapshots.take(with_tensors=is_of_use)
        if before is not None:
            self._found = self._found or snapshots.change(before, now)
        caveat = now.caveat or (
            "umbp cannot compare the weights" if before is None else before.caveat
        )
        if was_reset and self._was_handed_out:
            caveat = caveat or "apply_model can change more than umbp compares"
        if caveat and (was_reset or self._was_called):
            cause = "a reset" if was_reset else "a call of collective_rpc or apply_model"
            self._found = self._found or f"{cause} may mean a change, and {caveat}"
        if counts and self._found:
            self._changed(self._found)
            self._found = None
        self._was_handed_out &= not was_reset and (self._is_shared or self._has_computed)
        self._is_first = self._was_called = False
