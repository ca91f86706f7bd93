# SPDX-License-Identifier: Apache-2.0
"""Starts benchmarks/hits/fleet/main.py."""

import sys

from benchmarks.hits.fleet.main import main

if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
