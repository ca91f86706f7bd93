# SPDX-License-Identifier: Apache-2.0
"""Notices in a worker when weights or adapters change after the start.

Keys then no longer say what has computed a block. So the worker refuses all transfers and tells the
scheduler, which moves the engine to a random epoch of its own. The engine keeps using its pool, but
finds no earlier KV there, and no other engine finds the new KV.
"""

import secrets
from collections.abc import Callable, Mapping
from typing import Any

from umbp.connector.identity.adapters import AdapterFiles
from umbp.connector.identity.weights import Weights, read_again
from umbp.connector.metadata import ModelChange, StepMetadata
from umbp.connector.vllm_compat import running
from umbp.connector.worker.side import WorkerSide


class ModelWatch:
    """Watches one of vLLM's workers. ``weights`` is None if the pool is private."""

    def __init__(
        self, worker: Any, side: WorkerSide, weights: Mapping[str, Weights] | None
    ) -> None:
        self._worker = worker
        self._side = side
        self._is_shared = weights is not None
        self._fingerprints: dict[str, dict[str, str]] = {}
        # The load balancer moves experts between ranks, which changes no KV.
        if weights and not worker.vllm_config.parallel_config.enable_eplb:
            self._fingerprints = {
                name: one.in_place for name, one in weights.items() if one.in_place
            }
        self._files = AdapterFiles(is_patient=False)
        # The content of adapters by id, in this worker and in the scheduler's hashes.
        self._loaded: dict[int, str] = {}
        self._hashed: dict[int, str] = {}
        self._epoch: int | None = None
        self._has_computed = False  # In this epoch.
        self._outdated: set[int] = set()  # The two differ.
        self._reason: str | None = None
        self._version = 0
        self._unreported: ModelChange | None = None
        self._hooks = running.watch_worker(
            worker,
            on_write=lambda: self._changed("vLLM has loaded weights again"),
            on_access=self._check_later,
            load_adapter=self._load_adapter,
        )

    def begin_step(self, metadata: StepMetadata) -> None:
        """Decides whether the step's transfers may run."""
        if metadata.epoch != self._epoch:
            self._epoch, self._has_computed = metadata.epoch, False
        for adapter_id, content in metadata.adapters:
            self._note_adapter(self._hashed, adapter_id, content)
        if self._outdated:
            # When vLLM needs an evicted adapter again, it loads the new files.
            for adapter_id in self._outdated - self._worker.list_loras():
                self._note_adapter(self._loaded, adapter_id, self._hashed[adapter_id])
        if metadata.was_reset or self._side.may_refuse:
            self._check_weights()
            self._side.may_refuse = False
        if metadata.model_version and self._is_shared:
            self._is_shared = False
            self._side.follows_shared_epoch = False
        self._version = max(self._version, metadata.model_version)
        self._settle()
        if self._version == metadata.model_version:
            self._side.refusal = None
        self._has_computed |= not metadata.is_idle

    def take_change(self) -> ModelChange | None:
        """Returns a change that the scheduler has not heard of."""
        change, self._unreported = self._unreported, None
        return change

    def close(self) -> None:
        self._hooks.close()
        self._worker = None

    def _changed(self, reason: str) -> None:
        self._reason = self._side.refusal = reason

    def _settle(self) -> None:
        reason, self._reason = self._reason, None
        # After a reset, a private epoch has no KV yet, and serves the new weights as well as any.
        if reason is not None and (self._is_shared or self._has_computed):
            self._version += 1
            self._unreported = ModelChange(self._version, self._has_computed, reason)

    def _check_later(self) -> None:
        self._side.may_refuse = self._is_shared

    def _check_weights(self) -> None:
        """Finds weights that were written directly. The writer must reset the cache, too."""
        if not self._is_shared or not self._fingerprints:
            return
        changed = []
        for role, before in self._fingerprints.items():
            now = read_again(running.loaded_models(self._worker)[role])
            changed += [name for name in before if now.get(name) != before[name]]
        for names in running.gather(changed[:1], in_pp_rank=True):
            if names:
                self._changed(f"weight {names[0]} has changed")

    def _load_adapter(self, load: Callable[[Any], Any], lora_request: Any) -> Any:
        before = self._files.identify(lora_request, ask_hub=True)
        loaded = load(lora_request)
        is_steady = before == self._files.identify(lora_request, ask_hub=self._is_shared)
        content = before if before and is_steady else secrets.token_hex(16)
        if content != self._loaded.get(lora_request.lora_int_id):
            self._note_adapter(self._loaded, lora_request.lora_int_id, content)
        return loaded

    def _note_adapter(self, contents: dict[int, str], adapter_id: int, content: str) -> None:
        known = {self._loaded.get(adapter_id), self._hashed.get(adapter_id)}
        if known - {None, content}:
            self._changed(f"the LoRA adapter with id {adapter_id} has changed")
        contents[adapter_id] = content
        self._outdated.discard(adapter_id)
        if self._loaded.get(adapter_id, content) != self._hashed.get(adapter_id, content):
            self._outdated.add(adapter_id)
