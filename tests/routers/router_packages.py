# SPDX-License-Identifier: Apache-2.0
"""Installs the routers or Ray into a folder of their own, which changes no environment."""

import fcntl
import hashlib
import subprocess
import sys
import tempfile
from pathlib import Path

from selection import require_marker
from setup_env import layout


def installed(name):
    """Returns the folder for ``PYTHONPATH``. The first call downloads the packages."""
    require_marker("network")
    pins = layout.REQUIREMENTS / f"{name}.txt"
    digest = hashlib.sha256(pins.read_bytes()).hexdigest()[:8]
    folder = layout.release_folder(f"{sys.implementation.cache_tag}-{digest}", name)
    with (layout.ENVS / "routers.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            with tempfile.TemporaryDirectory(dir=layout.ENVS) as scratch:
                target = Path(scratch) / "packages"
                pip = [sys.executable, "-m", "pip", "install", "--no-input", "--no-deps"]
                subprocess.run([*pip, "--only-binary=:all:", "-t", target, "-r", pins], check=True)
                target.rename(folder)
    return folder
