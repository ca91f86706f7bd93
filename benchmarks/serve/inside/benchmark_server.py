# SPDX-License-Identifier: Apache-2.0
"""The code that runs inside a server: ``python benchmark_server.py MODULE [ARGUMENT ...]``.

It is outside the package ``benchmarks``, because a server may use another checkout.
"""

import importlib
import os
import runpy
import signal
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import torch

_CLOSING_S: Final = 10.0
_COPIES: Final = 6


class WorkerCalls:
    """Methods that vLLM adds to its workers. They run only between rounds."""

    device: "torch.device"

    def file_of(self, module: str) -> str:
        """Imports a module, and returns its file."""
        return str(importlib.import_module(module).__file__)

    def copy_rate(self) -> float:
        """Returns the bytes a second of the fastest plain copy from page-locked host memory."""
        import torch

        is_gpu = self.device.type == "cuda"
        size = (256 if is_gpu else 32) << 20
        host = torch.ones(size, dtype=torch.int8, pin_memory=is_gpu)
        target = torch.zeros(size, dtype=torch.int8, device=self.device)
        times_s = []
        for _ in range(_COPIES):
            begun_s = time.perf_counter()
            target.copy_(host)  # It returns when the last byte has arrived.
            times_s.append(time.perf_counter() - begun_s)
        return size / min(times_s)

    def begin_timeline(self) -> None:
        """Records the engine's calls from now on."""
        self._probe = importlib.import_module("timeline_probe").Probe()

    def save_timeline(self, path: str) -> None:
        """Ends that recording, and writes it to a file."""
        self._probe.save(Path(path))

    def use_second_stream(self) -> None:
        """Gives the engine the speed that it has alone on a GPU.

        After another process has used an H200, graphs replay 5 % faster, until the engine runs
        some dozen kernels on a second stream. That would favor connectors without such kernels.
        """
        import torch

        if not torch.cuda.is_available():
            return
        if not hasattr(self, "_second_stream"):
            self._second_stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
        with torch.cuda.stream(self._second_stream):
            piece = torch.zeros(16 << 20, dtype=torch.int8, device="cuda")
            host = torch.empty(16 << 20, dtype=torch.int8, pin_memory=True)
            for _ in range(64):
                host.copy_(piece.add_(1), non_blocking=True)
        self._second_stream.synchronize()


for _method in filter(callable, vars(WorkerCalls).values()):
    vars(_method)["umbp_keeps_kv"] = True  # Or umbp would take each call for new weights.


def _end_with_benchmark() -> None:
    """Frees the GPU if the benchmark is killed, which closes this process's input."""
    os.read(0, 1)
    os.killpg(0, signal.SIGTERM)
    time.sleep(_CLOSING_S)
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    threading.Thread(target=_end_with_benchmark, daemon=True).start()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
