# SPDX-License-Identifier: Apache-2.0
"""Kills a process while it writes KV to disk, many times, and checks every byte that it has left.

python3 tools/run.py -- python tests/faults/kill_disk.py 200
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

from disk_pools import open_in

from umbp.testing.conformance_files import check_files_when_killed

if __name__ == "__main__":
    kills = int(sys.argv[1]) if len(sys.argv) > 1 else 200
    check_files_when_killed(open_in, kills=kills)
    print(f"{kills} kills, no wrong byte")
