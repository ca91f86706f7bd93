# SPDX-License-Identifier: Apache-2.0
"""Runs a command with another release of vLLM or MORI than the environment has.

    python3 tools/next_release.py --vllm 0.35.0 -- python -m pytest tests/cases
    python3 tools/next_release.py --mori 1.2.5 -- python -m pytest tests/embedded

Without a version, the command gets the newest vLLM on the package index. This script downloads each
release once, and uses only the Python files of vLLM. Before the command, it prints everything that
umbp needs from vLLM but this release lacks, and the settings that this release adds.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import subprocess
import sys
from typing import TYPE_CHECKING

from setup_env import layout, mori_libraries, vllm_release
from setup_env.console import SetupError
from setup_env.profiles import read_profiles
from setup_env.runner import in_front, profile_environment

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit status of the command, or 2 if it cannot be run."""
    parser = argparse.ArgumentParser(description="Runs a command with another vLLM or MORI.")
    parser.add_argument("--vllm", default="", help="such as 0.35.0; default: the newest")
    parser.add_argument("--mori", default="", help="such as 1.2.5 or 1.2.5.dev20261026")
    parser.add_argument("command", nargs="+", help="after --: the program and its arguments")
    options = parser.parse_args(arguments)
    profile = "mori" if options.mori else "newest"
    if profile not in read_profiles():
        print(
            f"next_release: there is no profile {profile}: `make setup` says why", file=sys.stderr
        )
        return 2
    folder = layout.ROOT / read_profiles()[profile]
    try:
        with layout.LOCK.open("w", encoding="utf-8") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if options.mori:
                variables = _with_mori(options.mori, folder)
            else:
                variables = _with_vllm(options.vllm, folder)
    except SetupError as error:
        print(f"next_release: {error}\n{error.detail}", file=sys.stderr)
        return 2
    try:
        os.execvpe(options.command[0], options.command, variables)
    except OSError as error:
        print(f"next_release: {options.command[0]}: {error.strerror}", file=sys.stderr)
        return 2


def _with_mori(version: str, folder: Path) -> dict[str, str]:
    """Returns the environment variables for programs that use this release of MORI."""
    release = mori_libraries.prepare_release(version, folder)
    return in_front(release, profile_environment("mori", folder, os.environ))


def _with_vllm(version: str, folder: Path) -> dict[str, str]:
    """Returns environment variables for a vLLM release. Prints what umbp needs but vLLM lacks."""
    python = layout.environment_python(folder)
    version = version or vllm_release.latest(python)
    release = vllm_release.prepare(version, folder)
    variables = in_front(release, profile_environment("plain", folder, os.environ))
    # Without this variable umbp refuses releases that it does not know.
    variables["UMBP_ALLOW_ANY_VLLM"] = "1"
    for report in ("vllm_needs.py", "overlap_report.py"):
        subprocess.run([python, layout.ROOT / "tools" / report], env=variables, check=False)
    settings = [python, layout.ROOT / "tools" / "vllm_settings.py"]
    supported = profile_environment("newest", folder, os.environ)
    known = subprocess.run(settings, env=supported, stdout=subprocess.PIPE, check=False).stdout
    subprocess.run([*settings, "--new"], env=variables, input=known, check=False)
    return variables


if __name__ == "__main__":
    sys.exit(main())
