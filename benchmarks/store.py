# SPDX-License-Identifier: Apache-2.0
"""Starts benchmarks/cache/store.py."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).resolve().parents[1]))
    runpy.run_module("benchmarks.cache.store", run_name="__main__")
