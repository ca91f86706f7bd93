# SPDX-License-Identifier: Apache-2.0
"""Simulated LoRA adapters. They have no files, so umbp reads their content on the virtual clock."""

from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

from vllm.lora.request import LoRARequest

from lab.sim.faults import LookupFault
from lab.sim.site import SimWorld


def adapter_request(adapter: int) -> Any:
    """Returns vLLM's ``LoRARequest`` for an adapter's number, or None for 0, the base model."""
    name = f"adapter-{adapter}"
    return LoRARequest(name, adapter, name) if adapter else None


class AdapterReader(Executor):
    """Stands in for the threads of ``AdapterHashes``. It is slow whenever lookups are."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world

    def submit(self, identify: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[str] = Future()
        content, faults = f"weights of {args[0].lora_name}", self._world.faults
        if faults.lookup() is LookupFault.SLOW:
            self._world.clock.call_in(2 * faults.latency_s(), lambda: future.set_result(content))
        else:
            future.set_result(content)
        return future
