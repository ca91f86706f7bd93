# SPDX-License-Identifier: Apache-2.0
"""vLLM's worker, which waits for its engine's turn before it touches the GPU."""

import importlib
from contextlib import suppress
from typing import Final

from vllm.platforms import current_platform

from benchmarks.common.processes import wait_for_turn

if current_platform.is_cpu():
    from vllm.v1.worker.cpu_worker import CPUWorker as Worker
else:
    from vllm.v1.worker.gpu_worker import Worker

_IMPORTED_LATE: Final = (
    "vllm.model_executor.models.llama",
    "vllm.v1.attention.backends.flash_attn",
    "vllm.v1.worker.gpu.model_runner",
)
"""Large modules that vLLM would import during the engine's turn."""


class WaitingWorker(Worker):  # type: ignore[misc]
    """Lets all engines do the slow first half of their start at the same time."""

    def init_device(self) -> None:
        """See vLLM's ``Worker``."""
        for name in _IMPORTED_LATE:
            with suppress(ImportError):
                importlib.import_module(name)
        wait_for_turn()
        super().init_device()
