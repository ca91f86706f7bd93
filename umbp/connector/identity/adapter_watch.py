# SPDX-License-Identifier: Apache-2.0
"""Tells the scheduler which LoRA adapters a worker computes with. ``adapters`` has the other half.

The content of an adapter is the fingerprint of its files, if vLLM's own loader has read them. Any
other adapter has that of its tensors. A direct write into its slot changes the content. The worker
looks at vLLM's list of adapters in each step, so it also sees those that a trainer adds in its own
way.
"""

import contextlib
import functools
import hashlib
import logging
import secrets
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import torch

from umbp.connector.identity.adapter_files import AdapterFiles
from umbp.connector.identity.adapter_slots import AdapterSlots
from umbp.connector.identity.tensors import fingerprints
from umbp.connector.metadata import LoadedAdapter, StepMetadata
from umbp.connector.vllm_compat import lora
from umbp.errors import BackendUnavailable
from umbp.utils.timeouts import bounded_call

logger = logging.getLogger(__name__)

_DIGITS: Final = 32
_DEPTH_MAX: Final = 8
"""How many levels deep the search for an adapter's tensors goes.

vLLM has them four levels deep. A trainer's own classes may refer back.
"""


class AdapterWatch:
    """Reports a fingerprint of each LoRA adapter that one worker loads, changes or unloads.

    When vLLM loads an adapter, our own look at its files takes at most ``timeout_s``, twice.
    """

    def __init__(self, worker: Any, rank: int, timeout_s: float, *, is_shared: bool) -> None:
        self._worker = worker if worker.vllm_config.lora_config is not None else None
        self._rank, self._timeout_s, self._is_shared = rank, timeout_s, is_shared
        self._files = AdapterFiles()
        self._slots, self._hooks = AdapterSlots(), contextlib.ExitStack()
        self._of_files: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        # vLLM's adapters at the last look, and the contents that the scheduler was told, by id.
        self._seen: Mapping[int, Any] = {}
        self._told: dict[int, str] = {}
        self._reports: list[LoadedAdapter] = []
        self._step = 0

    def end_start(self) -> None:
        """Hooks vLLM to fingerprint the LoRA slots that it fills. Call this after its warm-up."""
        if self._worker is not None:
            filled = functools.partial(self._slots.filled, self._worker)
            self._hooks = lora.watch_slots(self._worker, filled)

    def load(
        self, load: Callable[..., Any], /, lora_request: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Loads an adapter with vLLM's ``load``, and keeps the fingerprint of its files.

        It keeps none if the files change meanwhile.
        """
        before = None
        if lora.loads_adapters_itself(self._worker):
            before = self._identify(lora_request, ask_hub=True)
        adapter = load(lora_request, *args, **kwargs)
        if before and before == self._identify(lora_request, ask_hub=self._is_shared):
            self._of_files[adapter] = before
        return adapter

    def begin_step(self, metadata: StepMetadata, *, checks_weights: bool) -> None:
        """Queues a report for each changed adapter, or for every adapter after a dropped step.

        With ``checks_weights``, it first reads all LoRA slots again, to find direct writes.
        """
        if checks_weights and self._worker is not None:
            self._slots.check(self._worker)
        self._step = metadata.number
        if metadata.dropped:
            self._seen, self._told = {}, {}  # Their reports may be dropped, too.
        self._look()

    def take_reports(self) -> tuple[LoadedAdapter, ...]:
        """Returns the changes since the last call."""
        self._look()  # In case a model runner loads its adapters later.
        reports, self._reports = tuple(self._reports), []
        return reports

    def close(self) -> None:
        self._hooks.close()
        self._worker, self._seen = None, {}

    def _look(self) -> None:
        if self._worker is None:
            return
        now, written = lora.loaded_adapters(self._worker), self._slots.changed
        if now == self._seen and not written:
            return
        contents = {
            adapter_id: self._content(adapter_id, adapter)
            for adapter_id, adapter in now.items()
            if self._seen.get(adapter_id) is not adapter or adapter_id in written
        }
        contents |= dict.fromkeys(self._seen.keys() - now.keys(), "")
        for adapter_id, content in contents.items():
            if content != self._told.get(adapter_id, ""):
                has_files = bool(content) and content == self._of_files.get(now[adapter_id])
                report = LoadedAdapter(self._rank, self._step, adapter_id, content, has_files)
                self._reports.append(report)
        self._told = {one: contents.get(one) or self._told[one] for one in now}
        self._seen, self._slots.changed = now, set()

    def _content(self, adapter_id: int, adapter: Any) -> str:
        # The tensors on the host may have been written since, and the slot may not have them.
        told = self._told[adapter_id] if self._seen.get(adapter_id) is adapter else ""
        content = self._of_files.get(adapter) or told[:_DIGITS] or _of_tensors(adapter)
        return content + self._slots.written(adapter)

    def _identify(self, lora_request: Any, *, ask_hub: bool) -> str | None:
        call = functools.partial(self._files.identify, lora_request, ask_hub=ask_hub)
        try:
            return bounded_call(call, self._timeout_s, "an adapter was not read")
        except BackendUnavailable:
            return None


def _of_tensors(adapter: Any) -> str:
    """Returns a fingerprint of a ``LoRAModel`` without its id, or else a random name."""
    try:
        fields = {name: one for name, one in vars(adapter).items() if name != "id"}
        leaves = dict(_leaves("", fields, _DEPTH_MAX))
        tensors = {name: one for name, one in leaves.items() if isinstance(one, torch.Tensor)}
        found = leaves | fingerprints({name: one.detach() for name, one in tensors.items()})
    except (TypeError, RuntimeError) as error:
        logger.debug("the tensors of an adapter cannot be read: %s", error)
        return secrets.token_hex(_DIGITS // 2)
    return hashlib.sha256(repr(sorted(found.items())).encode()).hexdigest()[:_DIGITS]


def _leaves(path: str, value: Any, depth: int) -> Iterator[tuple[str, object]]:
    if value is None or isinstance(value, torch.Tensor | str | int | float):
        yield path, value
        return
    if not depth:
        raise TypeError(f"{path} is nested too deeply")
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    for name, part in (value if isinstance(value, dict) else vars(value)).items():
        yield from _leaves(f"{path}/{name!r}", part, depth - 1)
