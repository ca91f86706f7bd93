# SPDX-License-Identifier: Apache-2.0
"""Starts benchmarks/hits/judge/main.py."""

import sys

from benchmarks.hits.judge.main import main

if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
