# SPDX-License-Identifier: Apache-2.0
"""Notices in a worker when weights change after the start.

After new weights, keys no longer say what has computed a block. So the worker refuses all transfers
and tells the scheduler, which moves the engine to a random epoch of its own. The engine keeps using
its pool, but finds no earlier KV there, and no other engine finds the new KV.

umbp hears of vLLM's own ways to load weights. Only fingerprints show a direct write. The worker
takes them whenever vLLM alone could have no old KV: in its first step, and after a reset.
"""

import logging
from typing import Any

import attrs

from umbp.connector.identity.adapter_watch import AdapterWatch
from umbp.connector.identity.engine import shows_its_weights
from umbp.connector.identity.weights import is_in_kernel, read_again
from umbp.connector.metadata import ModelChange, StepMetadata, WorkerMetadata
from umbp.connector.vllm_compat import running
from umbp.connector.worker.side import WorkerSide

logger = logging.getLogger(__name__)


class ModelWatch:
    """Watches one of vLLM's workers. ``is_shared``: other engines may find its KV."""

    def __init__(self, worker: Any, side: WorkerSide, timeout_s: float, *, is_shared: bool) -> None:
        self._worker = worker
        self._side = side
        self._is_shared = is_shared
        # What ``read_again`` has found for the weights of the present epoch. None: unknown.
        self._weights: dict[str, object] | None = None
        self._was_handed_out = False  # By ``apply_model``, since the last reset.
        self._epoch: int | None = None
        self._has_computed = False  # In this epoch.
        self._reason: str | None = None
        self._version = 0
        self._unreported: ModelChange | None = None
        self._adapters = AdapterWatch(worker, side.rank, timeout_s, is_shared=is_shared)
        self._hooks = running.watch_worker(
            worker,
            on_write=self._before_write,
            on_access=self._check_later,
            load_adapter=self._adapters.load,
        )
        side.may_refuse = True

    def end_start(self) -> None:
        """Notes the weights that the namespace stands for. vLLM's warm-up may have moved some."""
        self._adapters.end_start()
        if self._is_shared:
            self._weights = self._read()

    def begin_step(self, metadata: StepMetadata) -> None:
        """Decides whether the step's transfers may run."""
        if metadata.epoch != self._epoch:
            self._epoch, self._has_computed = metadata.epoch, False
        # While the engine sleeps, its weights may not be mapped.
        checks = metadata.was_reset or (self._side.may_refuse and not self._side.is_asleep)
        self._adapters.begin_step(metadata, checks_weights=checks)
        if checks:
            self._check_weights(was_reset=metadata.was_reset)
            self._side.may_refuse = False
        if metadata.model_version and self._is_shared:
            self._is_shared = False
            self._side.follows_shared_epoch = False
        self._version = max(self._version, metadata.model_version)
        self._settle()
        if self._version == metadata.model_version:
            self._side.refusal = None
        self._has_computed |= not metadata.is_idle

    def completed(self, answers: WorkerMetadata | None) -> WorkerMetadata | None:
        """Adds the changes that the scheduler has not heard of to a step's answers."""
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
        self._worker = self._weights = None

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
            self._unreported = ModelChange(self._version, self._has_computed, reason)

    def _check_later(self) -> None:
        self._was_handed_out = True
        self._side.may_refuse |= self._is_shared

    def _check_weights(self, *, was_reset: bool) -> None:
        """Finds weights that were written directly. All ranks of a pipeline stage must call it."""
        before, now = self._weights, self._read()
        reason = None
        if before is None or now is None:
            reason = (
                "a reset may mean new weights, which umbp cannot compare" if was_reset else None
            )
        elif before != now:
            name = next(one for one in before | now if before.get(one) != now.get(one))
            reason = f"weight {name} has changed"
        elif was_reset and self._was_handed_out and is_in_kernel(now):
            reason = "apply_model may have changed weights that only a kernel can read"
        self._was_handed_out &= not was_reset
        for found in filter(None, running.gather(reason, in_pp_rank=True)):
            self._changed(found)
        self._weights = now

    def _read(self) -> dict[str, object] | None:
        if not shows_its_weights(self._worker.vllm_config):
            return None
        weights: dict[str, object] = {}
        for role, model in running.loaded_models(self._worker).items():
            try:
                found = read_again(model)
            except RuntimeError as error:  # Such as a GPU without room for the scratch memory.
                logger.warning("umbp cannot read the weights: %s", error)
                return None
            if found is None:
                return None
            prefix = "" if role == "model" else f"{role}."
            weights |= {prefix + name: one for name, one in found.items()}
        return weights
