# SPDX-License-Identifier: Apache-2.0
"""Measures ``umbp size`` on a log and on ten times this log, beside another version of umbp.

python -m benchmarks.cache.sizing TRACE.jsonl [--beside FOLDER]
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]
_FLAGS: Final = ("--gpu-tokens", "1000000", "--bytes-per-token", "147456")
_ROW: Final = "{:<16}{:>10}{:>10}{:>10}  {}"


def write_repeated(trace: Path, times: int, target: Path) -> int:
    """Repeats a trace in Mooncake's format, with new hashes each time. Returns the requests."""
    rows = [json.loads(line) for line in trace.read_text(encoding="utf-8").splitlines()]
    period = 1 + max(row["timestamp"] for row in rows)
    hashes = 1 + max(max(row["hash_ids"], default=0) for row in rows)
    with target.open("w", encoding="utf-8") as file:
        for turn in range(times):
            for row in rows:
                ids = [one + turn * hashes for one in row["hash_ids"]]
                later = {"timestamp": row["timestamp"] + turn * period, "hash_ids": ids}
                print(json.dumps(row | later), file=file)
    return times * len(rows)


def measure(name: str, checkout: Path, log: Path, requests: int) -> tuple[float, float]:
    """Runs ``umbp size`` of a checkout. Prints and returns its CPU seconds and peak MiB."""
    command = [sys.executable, "-m", "umbp", "size", str(log), *_FLAGS]
    with subprocess.Popen(command, cwd=checkout, stdout=subprocess.PIPE, text=True) as process:
        lines = list(process.stdout or ())
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"umbp size failed in {checkout}")
    seconds, mib = usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024
    advice = lines[-1].partition(":")[0]
    print(_ROW.format(name, f"{requests:,}", f"{seconds:.1f}", f"{mib:.0f}", advice), flush=True)
    return seconds, mib


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("trace", type=Path, help="JSON Lines with hash_ids, as Mooncake's traces")
    parser.add_argument("--beside", type=Path, help="a checkout of another version of umbp")
    given = parser.parse_args(arguments)
    if given.beside and not (given.beside / "umbp" / "__main__.py").is_file():
        parser.error(f"--beside {given.beside} has no package umbp; name the root of a checkout")
    with tempfile.TemporaryDirectory() as folder:
        long = Path(folder, "long.jsonl")
        try:
            requests = write_repeated(given.trace, 10, long)
        except (OSError, ValueError, KeyError, TypeError) as error:
            parser.error(f"{given.trace} is no trace in Mooncake's format: {error!r}")
        print(_ROW.format("version", "requests", "CPU s", "MiB", "advice"), flush=True)
        once = measure("this", _ROOT, given.trace.absolute(), requests // 10)
        ten = measure("this", _ROOT, long, requests)
        if given.beside:
            other = measure(given.beside.name, given.beside, long, requests)
            print(f"beside it: time x {ten[0] / other[0]:.2f}, memory x {ten[1] / other[1]:.2f}")
    print(f"ten times the log: time x {ten[0] / once[0]:.1f}, memory x {ten[1] / once[1]:.1f}")


if __name__ == "__main__":
    main()
