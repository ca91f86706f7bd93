# SPDX-License-Identifier: Apache-2.0
"""Creates the environments of this project in `.envs`: `python3 tools/setup.py`.

You can run it again at any time: it only does what is missing or has changed.
See contributing/setup.md.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from setup_env import environment, layout, uv, vllm_release
from setup_env.apt import AptError, PrivateApt
from setup_env.console import Console, MoriUnavailableError, SetupError, run_logged
from setup_env.mori_libraries import fetch_mori_libraries
from setup_env.profiles import (
    Choice,
    Plan,
    choose,
    read_profiles,
    this_host,
    with_plain,
    write_profiles,
)
from setup_env.runner import profile_environment

if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import TextIO

_COST = {"plain": "about 4 GB and 3 minutes", "mori": "about 7 GB and 5 minutes"}
"""Disk space and time for one environment, with two cores and a fast network."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Creates the environments, and returns the exit status."""
    parser = argparse.ArgumentParser(description="Creates the environments in .envs.")
    parser.add_argument(
        "--require",
        default="",
        metavar="PROFILES",
        help='fail unless these profiles are made, such as "mori plain newest"',
    )
    parser.add_argument(
        "--only",
        choices=("mori", "plain", "newest"),
        help="make one environment, if this machine can have it, such as the one of `make demo`",
    )
    options = parser.parse_args(arguments)
    required = options.require.split()
    console = Console()
    try:
        layout.ENVS.mkdir(exist_ok=True)
        with layout.LOCK.open("w", encoding="utf-8") as lock:
            _acquire(lock, console)
            made = _set_up(console, options.only)
        missing = [profile for profile in required if profile not in made]
        if missing:
            raise SetupError(f"the profile {' and '.join(missing)} is required and not available")
    except SetupError as error:
        print(f"setup: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\nsetup: interrupted: run it again to go on", file=sys.stderr)
        return 130
    return 0


def _acquire(lock: TextIO, console: Console) -> None:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        console.say("another set-up of this folder is running: waiting for it")
        fcntl.flock(lock, fcntl.LOCK_EX)


def _set_up(console: Console, only: str | None = None) -> list[str]:
    """Builds all environments that this machine supports. Returns the profiles that are ready."""
    found = uv.find_interpreters()
    choice = choose(found, this_host())
    if only == "newest" and choice.newest is None:
        only = "plain"
    if only is not None and getattr(choice, only) is not None:
        return _make_one(choice, only, console)
    if choice.mori is not None:
        try:
            _build_mori(choice.mori, console, beside=choice.plain)
        except MoriUnavailableError as error:
            choice = with_plain(found, None, str(error))
    if choice.plain is not None:
        environment.build(console, choice.plain)
    elif choice.mori is None:
        raise SetupError(choice.plain_reason)
    if choice.newest is not None:
        _add_newest(choice.newest, console)
    write_profiles(choice.plans)
    _report(choice, console)
    return [plan.profile for plan in choice.plans]


def _make_one(choice: Choice, profile: str, console: Console) -> list[str]:
    """Builds one environment, and leaves the others as they are."""
    plan: Plan = getattr(choice, profile)
    # `newest` shares the environment of another profile.
    owner = next(one for one in (choice.plain, choice.mori) if one and one.version == plan.version)
    if not plan.folder.exists():
        console.say(f"making {plan.folder.relative_to(layout.ROOT)}, once: {_COST[owner.profile]}")
    if plan.with_mori:
        _build_mori(plan, console)
    else:
        environment.build(console, owner)
    if profile == "newest":
        _add_newest(plan, console)
    # MORI is ready only with its libraries.
    ready = [plan] if owner.with_mori else [owner, plan]
    write_profiles(ready, keep=read_profiles())
    return [one.profile for one in ready]


def _build_mori(plan: Plan, console: Console, beside: Plan | None = None) -> None:
    """Builds the environment for MORI, with its libraries, and meanwhile that of `beside`."""
    for program in ("make", "gcc"):
        if shutil.which(program) is None:
            raise MoriUnavailableError(f"{program} is not installed: install gcc and make")
    environment_digest, *_ = environment.build(console, *filter(None, (plan, beside)))
    _build_hip_host(console)
    _build_verbs_tcp(console)
    checked = layout.NATIVE / "checked"
    if checked.is_file() and checked.read_text(encoding="utf-8") == _native_digest(
        environment_digest
    ):
        return
    mori_folder = next(plan.folder.glob("lib/python*/site-packages/mori"))
    with console.step("fetch the libraries that MORI links to"):
        fetch_mori_libraries(mori_folder, plan.version)
    try:
        with console.step("check that MORI works on the stand-in HIP runtime"):
            _check_mori(plan.folder)
    except SetupError as error:
        raise MoriUnavailableError(str(error)) from error
    checked.write_text(_native_digest(environment_digest), encoding="utf-8")


def _add_newest(plan: Plan, console: Console) -> None:
    """Adds the newest supported vLLM to an environment that is ready."""
    version = vllm_release.pinned()
    title = f"{plan.folder.name}: add the Python files of vLLM {version}"
    ready = layout.release_folder(version).exists()
    with contextlib.nullcontext() if ready else console.step(title):
        vllm_release.prepare(version, plan.folder)


def _build_hip_host(console: Console) -> None:
    command = ["make", "-C", str(layout.HIP_HOST_SOURCE), f"OUT={layout.HIP_HOST_LIBRARIES}"]
    _make(command, "hip-host", "build the stand-in HIP runtime", console)


def _build_verbs_tcp(console: Console) -> None:
    """Builds the library that lets tests use RDMA without a network card."""
    headers = Path("/usr/include")
    if not (headers / "infiniband" / "verbs.h").exists():
        try:
            headers = PrivateApt(layout.APT).unpack("libibverbs-dev") / "usr" / "include"
        except AptError as error:
            console.say(f"no stand-in for RDMA: infiniband/verbs.h is missing: {error}")
            return
    command = ["make", "-C", str(layout.VERBS_TCP_SOURCE), f"HEADERS={headers}"]
    command.append(f"OUT={layout.VERBS_TCP_LIBRARIES}")
    _make(command, "verbs-tcp", "build the stand-in for RDMA", console)


def _make(command: list[str], log: str, title: str, console: Console) -> None:
    """Runs make if a target is out of date."""
    if subprocess.run([*command, "-q"], capture_output=True, check=False).returncode == 0:
        return
    with console.step(title):
        run_logged(command, log, advice="the C compiler failed: is it gcc 9 or later?")


def _check_mori(folder: Path) -> None:
    run_logged(
        [layout.environment_python(folder), layout.ROOT / "tools/setup_env/check_mori.py"],
        "mori-check",
        advice="MORI does not work here",
        environment=profile_environment("mori", folder, os.environ),
    )


def _native_digest(environment_digest: str) -> str:
    """Returns a digest that changes when MORI must be checked again."""
    digest = hashlib.sha256(environment_digest.encode())
    for library in sorted(layout.HIP_HOST_LIBRARIES.glob("*")):
        digest.update(library.read_bytes())
    for library in sorted(layout.MORI_LIBRARIES.glob("*")):
        digest.update(library.name.encode())
    return digest.hexdigest()


def _report(choice: Choice, console: Console) -> None:
    for plan in choice.plans:
        console.say(f"profile {plan.profile}: {plan.folder.relative_to(layout.ROOT)} is ready")
    if choice.mori is None:
        console.say(f"profile mori: no backend `embedded` on this machine: {choice.mori_reason}")
    if choice.plain is None:
        console.say(f"profile plain: not made: {choice.plain_reason}")
    if choice.newest is None:
        console.say("profile newest: not made: it needs Python 3.11 to 3.14: install one")


if __name__ == "__main__":
    sys.exit(main())
