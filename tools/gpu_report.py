# SPDX-License-Identifier: Apache-2.0
"""Tests and measures umbp on this machine's GPU, and writes a report. `make gpu` runs this.

Run it with the Python that has vLLM. If it is stopped, the same command goes on from there.
Exit status 0: no step failed; 1: a step failed; 3: not finished, or undecided; 2: it cannot run.
"""

import argparse
import importlib.util
import math
import sys
import time
from pathlib import Path

from gpu_run import ROOT, CannotRun

_GPU_DEVICES = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")


def main() -> int:
    """Returns the exit status."""
    begun_s = time.monotonic()
    sys.path.insert(1, str(ROOT))  # The clone is tested, whichever umbp is installed.
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    add = parser.add_argument
    add("--minutes", type=float, default=math.inf, help="stop after this time; default: never")
    add("--into", type=Path, metavar="FOLDER", help="default: gpu-report, or gpu-report-cpu")
    add("--cpu", action="store_true", help="try the command without a GPU, with tiny models")
    options = parser.parse_args()
    folder = options.into or ROOT / ("gpu-report-cpu" if options.cpu else "gpu-report")
    try:
        if not options.minutes > 0:
            raise CannotRun(f"--minutes is {options.minutes:g}, expected more than 0")
        if not options.cpu and not any(Path(device).exists() for device in _GPU_DEVICES):
            raise CannotRun("there is no GPU here; `make gpu ARGS=--cpu` tries it on a CPU")
        if importlib.util.find_spec("vllm") is None:
            raise CannotRun(
                f"{sys.executable} has no vLLM; activate vLLM's environment, or set PYTHON="
            )
        try:
            from gpu_run.run import report
        except ModuleNotFoundError as error:
            raise CannotRun(
                f"{sys.executable} has no module {error.name}; run `pip install '.[test]'`"
            ) from None
        return report(folder.resolve(), begun_s + 60 * options.minutes, on_cpu=options.cpu)
    except CannotRun as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 3


if __name__ == "__main__":
    sys.exit(main())
