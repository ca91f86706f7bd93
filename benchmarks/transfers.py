# SPDX-License-Identifier: Apache-2.0
"""Starts benchmarks/transfers/main.py."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).resolve().parents[1]))
    runpy.run_module("benchmarks.transfers.main", run_name="__main__")
