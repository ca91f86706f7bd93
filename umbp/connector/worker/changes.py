# SPDX-License-Identifier: Apache-2.0
"""Notices in a worker when the model changes. ``umbp.fsm.model_watch`` says when it looks.

After a change, it refuses all transfers until the scheduler has begun a random epoch. A shared pool
must get no new KV under an old name. A private one keeps its KV until a reset, as vLLM alone does.

Where umbp cannot know that the model is the same, it assumes a change:

* vLLM writes weights, as in ``reload_weights``, or runs a program's *call*, through
  ``collective_rpc`` or ``apply_model``. Each counts as a change.
* A *reset*, which is ``reset_prefix_cache``, may follow a write that umbp has not seen. So may the
  steps of an engine in the program's own process. A snapshot tells.

vLLM's ``bind_connector_metadata`` calls ``begin_step``, which gives events to the table and makes a
``ModelChange``. ``build_connector_worker_meta`` takes that to ``scheduler/resets.py``, in each step
until the scheduler's ``model_version`` shows that it has heard.
"""

import contextlib
from typing import Any, Final

import attrs

from umbp.connector.identity.adapter_watch import AdapterWatch
from umbp.connector.identity.snapshots import Snapshots
from umbp.connector.metadata import ModelChange, StepMetadata, WorkerMetadata
from umbp.connector.vllm_compat import calls, running
from umbp.connector.vllm_compat.first_token import repeat_first_tokens
from umbp.connector.worker.side import WorkerSide
from umbp.fsm.model_watch import WATCH_DISPATCH, WatchEvent, WatchState

_BUSY_READS_BYTES: Final = 64 << 30
"""How much a worker reads in all between a program's own steps, before it assumes a change."""


class ModelWatch:
    """Detects changes of a worker's weights and LoRA adapters, and reports them to the scheduler.

    After new weights, the worker refuses transfers until the scheduler has heard. With
    ``is_shared``, other engines may find its KV, so a suspected change does not wait for a reset.

    ``_state`` only decides when to read the weights. The fields beside it carry a change that was
    found: it may wait in ``_at_reset`` for a reset, then waits in ``_at_step`` for the next step,
    and then in ``_unheard`` for the scheduler. A private epoch ends only if a step has computed in
    it (``_computed_epoch``).
    """

    def __init__(self, worker: Any, side: WorkerSide, timeout_s: float, *, is_shared: bool) -> None:
        self._side, self._is_shared = side, is_shared
        self._state: WatchState = "STARTED"
        self._at_step: str | None = None  # Why the next step ends the epoch.
        self._at_reset: str | None = None  # Why the next reset does.
        self._computed_epoch: int | None = None
        self._unheard: ModelChange | None = None  # Each step repeats it for the scheduler.
        self._snapshots = Snapshots(worker)
        self._is_paused = True
        self._is_doubted = False  # A program has run since the last comparison.
        self._busy_bytes = 0
        self._checks_adapters = False
        self._adapters = AdapterWatch(worker, side.rank, timeout_s, is_shared=is_shared)
        self._hooks = running.watch_worker(
            worker,
            on_write=lambda: self._changed("vLLM has loaded weights again", at_once=True),
            around_access=self.around_call,
            load_adapter=self._adapters.load,
        )
        self._hooks.enter_context(repeat_first_tokens(worker.model_runner))
        self._hooks.callback(calls.WATCHES.remove, self)
        calls.WATCHES.append(self)
        side.may_refuse = True

    def end_start(self) -> None:
        """Begins to watch the model, after vLLM's warm-up may have moved it.

        Follows the LoRA slots from now on. With ``is_shared``, takes the first snapshot of the
        weights.
        """
        self._adapters.end_start()
        if self._is_shared:
            self._changed(self._snapshots.take_first())

    def around_call(self, function: object) -> contextlib.ExitStack:
        """Counts a program's call as a change, unless its ``function`` declares that it is none."""
        reason = None if calls.keeps_kv(function) else "a program's call may have changed the model"
        self._changed(reason)
        after = contextlib.ExitStack()
        after.callback(self._changed, reason)  # Ray's compiled graph runs steps beside a call.
        return after

    def pause(self) -> None:
        """Notes that an engine in the program's process has no request left."""
        self._is_paused = True
        self._snapshots.pause()

    def resume(self, *, has_new_requests: bool) -> None:
        """Notes that the program has run since the last step. Call this before the next is planned.

        With a shared pool, new requests then wait for a comparison, and so does the next store.
        """
        self._changed(self._snapshots.resume())
        self._is_doubted = self._is_shared
        if has_new_requests:
            self._end_doubt()
        self._is_paused = False

    def begin_step(self, metadata: StepMetadata) -> None:
        """Looks for changed weights and adapters before a step, when a check is due.

        After a change of the weights, makes the worker refuse transfers until the scheduler has
        heard.
        """
        if metadata.follows_end:
            self._give("UpdateEnded")
        if metadata.was_reset:
            self._at_step, self._at_reset = self._at_step or self._at_reset, None
            self._give("CacheReset")
        # While the engine sleeps, its weights may not be mapped.
        elif not self._side.is_asleep:
            self._give("StepBegan")
        if metadata.stores:
            self._end_doubt()
        self._adapters.begin_step(metadata, checks_weights=self._checks_adapters)
        self._checks_adapters = False
        self._snapshots.begin_step(computes=not metadata.is_idle)
        self._settle(metadata)

    def completed(self, reply: WorkerMetadata | None) -> WorkerMetadata | None:
        """Returns a step's ``reply`` with any unheard model change and adapter reports added."""
        self._snapshots.end_step()
        changes, adapters = (self._unheard,) if self._unheard else (), self._adapters.take_reports()
        if not changes and not adapters:
            return reply
        return attrs.evolve(reply or WorkerMetadata([]), changes=changes, adapters=adapters)

    def close(self) -> None:
        self._hooks.close()
        self._adapters.close()
        self._snapshots.close()

    def _end_doubt(self) -> None:
        if not (self._is_doubted and self._is_shared) or self._side.is_asleep:
            return
        self._busy_bytes += 0 if self._is_paused else self._snapshots.read_bytes
        if self._busy_bytes > _BUSY_READS_BYTES:
            self._changed("a program runs between the steps, and could change the model")
        self._give("ProgramRan")

    def _give(self, event: WatchEvent) -> None:
        is_first, was_reset = self._state == "STARTED", event == "CacheReset"
        self._state, effect = WATCH_DISPATCH.get((self._state, event), (self._state, None))
        if effect == "assume a change":
            self._changed("a program keeps calling or changing the model", at_once=True)
        elif effect == "compare":
            self._is_doubted, self._checks_adapters = False, True
            # The manifest has allowed for the foreign code, but not for writes that cannot show.
            trusts = not was_reset and (is_first or self._snapshots.sees_all_weights)
            reason = self._snapshots.compare(trusts=trusts)
            if was_reset and not reason:
                self._give("UpdateEnded")
            elif was_reset or is_first:  # The snapshot begins the next epoch.
                self._at_step = self._at_step or reason
            else:
                self._changed(reason)

    def _changed(self, reason: str | None, *, at_once: bool = False) -> None:
        if reason is None:
            return
        self._snapshots.forget()
        self._give("ChangeAssumed")
        if at_once or self._is_shared:
            self._at_step = self._side.refusal = self._at_step or reason
        elif self._state != "STARTED":
            self._at_reset = self._at_reset or reason

    def _settle(self, metadata: StepMetadata) -> None:
        if metadata.model_version and self._is_shared:
            self._is_shared = self._side.follows_shared_epoch = False
        version = max(self._unheard.version if self._unheard else 0, metadata.model_version)
        has_computed = self._computed_epoch == metadata.epoch
        # A private epoch without KV serves the new weights as well as any.
        if self._at_step and (self._is_shared or has_computed):
            self._unheard = ModelChange(version + 1, has_computed, self._at_step)
        elif version == metadata.model_version:
            self._unheard = None
        self._at_step, self._side.may_refuse = None, self._state == "STARTED"
        self._side.refusal = self._unheard.reason if self._unheard else None
        if not metadata.is_idle:
            self._computed_epoch = metadata.epoch
