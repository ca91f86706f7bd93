# SPDX-License-Identifier: Apache-2.0
"""Times small operations on noisy machines, and describes the origin of results."""

import os
import platform
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any

import attrs

REPOSITORY = Path(__file__).resolve().parents[2]

Operation = Callable[[int], None]
"""Runs an operation this many times."""


@attrs.frozen
class Timing:
    """How long an operation took.

    Attributes:
        rounds_us: Microseconds for one operation: float[rounds][samples].
    """

    rounds_us: Sequence[Sequence[float]]

    @property
    def median_us(self) -> float:
        """The median of the fastest round, which other programs disturbed least."""
        return min(map(statistics.median, self.rounds_us))

    @property
    def spread_us(self) -> tuple[float, float]:
        """The lowest and the highest median of all rounds."""
        medians = [statistics.median(samples) for samples in self.rounds_us]
        return min(medians), max(medians)


def percentile(values: Sequence[float], share: float) -> float:
    """Returns a percentile of the values. A ``share`` of 0.9 gives the 90th percentile."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def merge(first: Mapping[str, Timing], second: Mapping[str, Timing]) -> dict[str, Timing]:
    """Joins two measurements of the same operations. The result has the rounds of both."""
    return {
        name: Timing([*timing.rounds_us, *second[name].rounds_us]) for name, timing in first.items()
    }


def time_operations(
    operations: Mapping[str, Operation], *, rounds: int = 25, samples: int = 11, batch: int = 10
) -> dict[str, Timing]:
    """Times operations in turn, so that a busy machine slows all operations alike.

    Args:
        operations: The operations, by name.
        rounds: How many turns each operation gets.
        samples: Measurements in each turn.
        batch: Runs of the operation in each measurement.
    """
    taken: dict[str, list[list[float]]] = {name: [] for name in operations}
    for operation in operations.values():
        operation(batch)
    for _ in range(rounds):
        for name, operation in operations.items():
            taken[name].append([_sample_us(operation, batch) for _ in range(samples)])
    return {name: Timing(rounds_us) for name, rounds_us in taken.items()}


def _sample_us(operation: Operation, batch: int) -> float:
    begin_ns = time.perf_counter_ns()
    operation(batch)
    return (time.perf_counter_ns() - begin_ns) / batch / 1000


def origin(packages: Sequence[str], arguments: Sequence[str]) -> dict[str, Any]:
    """Describes the origin of a result: commit, command, versions and machine."""
    return {
        "commit": commit_of(REPOSITORY),
        "changed_files": len((_git("status", "--porcelain") or "").splitlines()),
        "arguments": list(arguments),
        "python": platform.python_version(),
        "packages": {name: version(name) for name in packages},
        "machine": {
            "architecture": platform.machine(),
            "system": platform.platform(),
            "processor": _processor(),
            "cores": os.cpu_count(),
        },
    }


def commit_of(checkout: Path) -> str | None:
    """Returns a checkout's commit. A copy without ``.git`` may name it in a file ``COMMIT``."""
    if (checkout / ".git").exists():
        return _git("-C", str(checkout), "rev-parse", "HEAD")
    named = checkout / "COMMIT"
    return named.read_text(encoding="utf-8").strip() if named.is_file() else None


def _git(*arguments: str) -> str | None:
    """Returns the output of a git command; None outside a checkout."""
    try:
        asked = subprocess.run(
            ["git", *arguments], cwd=REPOSITORY, check=True, capture_output=True, text=True
        )
    except (OSError, subprocess.CalledProcessError):
        return None
    return asked.stdout.strip()


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        lines = []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor()
