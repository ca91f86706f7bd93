# SPDX-License-Identifier: Apache-2.0
"""Runs a command in an environment that `tools/setup.py` has created.

    python3 tools/run.py --profile mori -- python -m pytest tests
    python3 tools/run.py --profile each -- python -m pytest tests

The profile `mori` has vLLM and MORI, and `plain` has only vLLM. `best` is `mori` if it exists,
otherwise `plain`. `newest` has the newest vLLM; without it, another profile runs the command.
`each` runs the command in all profiles, and fails if any run fails.
`--newest-vllm` gives one profile the newest vLLM, so that MORI can run beside it.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from typing import TYPE_CHECKING

from setup_env import layout, vllm_release
from setup_env.profiles import read_profiles
from setup_env.runner import PROFILES, in_front, profile_environment

if TYPE_CHECKING:
    from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit status of the command, or 2 if it cannot be run."""
    parser = argparse.ArgumentParser(description="Runs a command in one of the environments.")
    parser.add_argument("--profile", choices=[*PROFILES, "best", "each"], default="best")
    parser.add_argument("--newest-vllm", action="store_true", help="in place of the profile's own")
    parser.add_argument("command", nargs="+", help="after --: the program and its arguments")
    options = parser.parse_args(arguments)
    if options.newest_vllm and options.profile == "each":
        parser.error("--newest-vllm needs one profile, such as --profile mori")
    folders = read_profiles()
    available = [profile for profile in PROFILES if profile in folders]
    if not available:
        print("run: no environment is set up: run `make setup`", file=sys.stderr)
        return 2
    if options.profile == "each":
        return _run_each(folders, options.command)
    profile = {"best": available[0], "newest": available[-1]}.get(options.profile, options.profile)
    if options.profile == "newest" and profile != "newest":
        print(f"run: using {profile}, with an older vLLM: `make setup` says why", file=sys.stderr)
    if profile not in folders:
        print(
            f"run: this machine has no profile {profile}, only {available[0]}: "
            "`make setup` says why",
            file=sys.stderr,
        )
        return 2
    environment = profile_environment(profile, layout.ROOT / folders[profile], os.environ)
    if options.newest_vllm:
        environment = _with_newest_vllm(environment)
    return _replace_process(options.command, environment)


def _with_newest_vllm(environment: dict[str, str]) -> dict[str, str]:
    """That vLLM needs a few names of Python 3.11, which tests/startup gives to MORI's Python."""
    environment = in_front(layout.ROOT / "tests/startup", environment)
    environment["UMBP_NEWER_PYTHON"] = "1"
    return in_front(layout.release_folder(vllm_release.pinned()), environment)


def _replace_process(command: list[str], environment: dict[str, str]) -> int:
    try:
        os.execvpe(command[0], command, environment)
    except OSError as error:
        print(f"run: {command[0]}: {error.strerror}", file=sys.stderr)
        return 2


def _run_each(folders: dict[str, str], command: list[str]) -> int:
    results: dict[str, int] = {}
    for profile in PROFILES:
        if profile not in folders:
            print(f"== profile {profile}: not available on this machine", flush=True)
            continue
        print(f"== profile {profile} ({folders[profile]}): {' '.join(command)}", flush=True)
        environment = profile_environment(profile, layout.ROOT / folders[profile], os.environ)
        results[profile] = subprocess.run(command, env=environment, check=False).returncode
    for profile, status in results.items():
        print(f"== profile {profile}: exit status {status}", flush=True)
    return max(results.values(), key=abs)


if __name__ == "__main__":
    sys.exit(main())
