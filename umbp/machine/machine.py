# SPDX-License-Identifier: Apache-2.0
"""The facts about a host that the checks of a pool need."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import attrs

from umbp.machine import limits, numa_policy, rocm
from umbp.machine.amd_driver import AmdDriver, amd_driver
from umbp.machine.limits import MemoryLimits

_ROOT: Final = Path("/")


@attrs.frozen
class Machine:
    """A host, as one process sees it. ``root`` contains ``proc``, ``sys`` and ``dev``.

    Attributes:
        memory: None if the system does not say how much there is.
        why_no_policy: Returns (reason, cure) if nothing can place memory on a NUMA node.
        worker_nodes: The NUMA node to which ``--numa-bind`` confines each worker, in order.
    """

    root: Path
    memory: MemoryLimits | None
    is_rocm: bool
    why_no_policy: Callable[[], tuple[str, str] | None]
    worker_nodes: Sequence[int] = ()

    @property
    def driver(self) -> AmdDriver:
        return amd_driver(self.memory, self.root, is_rocm=self.is_rocm)

    @classmethod
    def here(cls, worker_nodes: Sequence[int] = ()) -> "Machine":
        memory = limits.memory_limits()
        root = (memory and memory.root) or _ROOT
        return cls(root, memory, rocm.is_rocm(), numa_policy.refusal, worker_nodes)
