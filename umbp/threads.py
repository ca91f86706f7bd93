# SPDX-License-Identifier: Apache-2.0
"""Makes all threads of umbp. Each works on the GPU of the thread that has made it.

A plain thread begins on GPU 0. PyTorch also returns to that GPU after each ``with stream``. CUDA
then creates a context of about 0.5 GiB there, in the memory that vLLM has given to another rank.
"""

import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor


class Thread(threading.Thread):
    """A daemon thread, so Python can exit even if ``work`` never returns."""

    def __init__(self, work: Callable[[], object], name: str) -> None:
        super().__init__(target=on_this_gpu(work), name=name, daemon=True)


def executor(thread_count: int, name: str) -> ThreadPoolExecutor:
    """Returns an executor whose threads work on this thread's GPU."""
    return ThreadPoolExecutor(thread_count, name, on_this_gpu(lambda: None))


def on_this_gpu(work: Callable[[], object]) -> Callable[[], None]:
    """Returns a function that moves its caller to this thread's GPU for good, and then works."""
    index = _selected_gpu()

    def call() -> None:
        # Threads begin on GPU 0 anyway. Selecting it would create a context in a process that has
        # only asked about its GPUs, as a scheduler does.
        if index:
            sys.modules["torch"].accelerator.set_device_index(index)
        work()

    return call


def _selected_gpu() -> int | None:
    """Returns this thread's GPU, if any. Neither imports PyTorch nor starts a GPU's driver."""
    accelerator = getattr(sys.modules.get("torch"), "accelerator", None)
    if accelerator is None or (device := accelerator.current_accelerator()) is None:
        return None
    module = getattr(sys.modules["torch"], device.type)
    if hasattr(module, "is_initialized") and not module.is_initialized():
        return None
    return int(accelerator.current_device_index())
