# SPDX-License-Identifier: Apache-2.0
"""Installs uv into `.envs`, and lets it use this machine's interpreters and pip's indexes."""

from __future__ import annotations

import ast
import functools
import importlib.machinery
import os
import shutil
import subprocess
import sys
from pathlib import Path

from setup_env import apt, layout
from setup_env.console import NETWORK_ADVICE, SetupError, run_logged

VERSION = "0.14.1"

_OF_PIP = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
    "cert": "SSL_CERT_FILE",
    "proxy": "ALL_PROXY",
    "no-index": "UV_NO_INDEX",
}


def program() -> Path:
    """Returns uv's executable. The first call downloads it."""
    folder = layout.release_folder(VERSION, "uv")
    if not folder.exists():
        partial = folder.with_name("uv.partial")
        shutil.rmtree(partial, ignore_errors=True)
        command = [*_pip(), "install", "--no-input", "--no-user", f"--target={partial}"]
        command += ["--only-binary=:all:", f"uv=={VERSION}"]
        variables = os.environ | {"PIP_REQUIRE_VIRTUALENV": "0"}
        run_logged(command, "uv", advice=NETWORK_ADVICE, environment=variables)
        partial.rename(folder)
    return folder / "bin" / "uv"


def find_interpreters() -> dict[tuple[int, int], str]:
    """Returns the path of each CPython from 3.10 to 3.14 that this machine has, by version."""
    # uv sees pyenv only through its shims, which refuse all versions but the selected ones.
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv").glob("versions/*/bin")
    folders = [Path(sys.base_prefix, "bin"), *os.get_exec_path(), *sorted(pyenv, reverse=True)]
    variables = _own_variables() | {"PATH": os.pathsep.join(map(str, folders))}
    found = {}
    for minor in range(10, 15):
        command = [program(), "python", "find", "--system", "--no-project", f"cpython@3.{minor}"]
        answer = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        if answer.returncode == 0:
            found[3, minor] = answer.stdout.strip()
    return found


def run(log_name: str, *arguments: str | Path) -> None:
    """Runs uv with a log. Raises `SetupError` if it fails."""
    variables = _settings_of_pip() | _own_variables()
    if variables.get("UV_NO_INDEX", "").lower() in ("1", "true", "yes", "on"):
        arguments += ("--no-index",)  # uv reads no such variable.
    run_logged([program(), *arguments], log_name, advice=NETWORK_ADVICE, environment=variables)


def _own_variables() -> dict[str, str]:
    return {
        # On the file system of the environments, which then share its files by hard links.
        "UV_CACHE_DIR": str(layout.ENVS / "uv-cache"),
        "UV_PYTHON_DOWNLOADS": "never",
        "UV_INDEX_STRATEGY": "unsafe-best-match",  # Like pip, look at all indexes.
        "UV_SYSTEM_CERTS": "1",
        "UV_HTTP_RETRIES": "5",
        "UV_CONCURRENT_DOWNLOADS": "8",  # Its 50 would time out on a slow line.
        **os.environ,
    }


def _settings_of_pip() -> dict[str, str]:
    """Returns uv's variables for pip's settings. Without them, uv would miss a mirror."""
    listed = subprocess.run(
        [*_pip(), "config", "list"], capture_output=True, text=True, check=False
    )
    variables = {}
    for section in ("global.", "install.", ":env:."):  # The last one wins.
        for line in listed.stdout.splitlines():
            name, _, value = line.removeprefix(section).partition("=")
            if name in _OF_PIP:
                variables[_OF_PIP[name]] = " ".join(ast.literal_eval(value).split())
    # Unlike pip, uv fails if such a folder is missing.
    links = variables.pop("UV_FIND_LINKS", "").split()
    if links := [link for link in links if "://" in link or os.path.exists(link)]:
        variables["UV_FIND_LINKS"] = ",".join(links)
    return variables


@functools.cache
def _pip() -> list[str | Path]:
    """Returns the command of pip. Debian and Ubuntu have it in a separate package."""
    if importlib.machinery.PathFinder.find_spec("pip"):  # Past the import hook of setuptools.
        return [sys.executable, "-m", "pip"]
    try:
        folder = apt.PrivateApt(layout.APT).unpack("python3-pip-whl")
    except apt.AptError as error:
        raise SetupError(f"{sys.executable} has no pip, and {error}: install pip") from error
    return [sys.executable, next(folder.glob("usr/share/python-wheels/pip-*.whl")) / "pip"]
