# SPDX-License-Identifier: Apache-2.0
"""Installs the routers into a folder of their own, which changes no environment."""

import fcntl
import hashlib
import subprocess
import sys
import tempfile
from pathlib import Path

from setup_env import layout

PINS = layout.REQUIREMENTS / "routers.txt"


def installed():
    """Returns the folder for ``PYTHONPATH``. The first call downloads the packages."""
    pins = hashlib.sha256(PINS.read_bytes()).hexdigest()[:8]
    folder = layout.release_folder(f"{sys.implementation.cache_tag}-{pins}", "routers")
    with (layout.ENVS / "routers.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            with tempfile.TemporaryDirectory(dir=layout.ENVS) as scratch:
                target = Path(scratch) / "packages"
                pip = [sys.executable, "-m", "pip", "install", "--no-input", "--no-deps"]
                subprocess.run([*pip, "--only-binary=:all:", "-t", target, "-r", PINS], check=True)
                target.rename(folder)
    return folder
