# SPDX-License-Identifier: Apache-2.0
"""Where the files of earlier releases are (``tests/releases/README.md``)."""

import shutil
import subprocess
from pathlib import Path

RELEASES = Path(__file__).resolve().parents[1] / "releases"


def since(first: str) -> list[str]:
    """Returns this release and all later ones, the last release last."""
    names = sorted((one.name for one in RELEASES.glob("*.*.*")), key=_numbers)
    return names[names.index(first) :]


def commit_of(release: str) -> str:
    """Returns the commit of a release since 0.11.0."""
    return (RELEASES / release / "commit").read_text().strip()


def _numbers(release: str) -> list[int]:
    return [int(part) for part in release.split(".")]


def computed_kv(path: str) -> Path:
    """Returns an archive with KV, from this kind of CPU if there is one. Other KV is a miss."""
    import torch

    first = RELEASES / path
    own = first.with_stem(f"{first.stem}_{torch.backends.cpu.get_cpu_capability().lower()}")
    return own if own.exists() else first


def install_backend(site: Path, name: str, target: str) -> None:
    """Writes the metadata with which Python finds a backend, once ``site`` is on its path."""
    metadata = site / f"old_{name}-0.1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: old-{name}\nVersion: 0.1\n")
    (metadata / "entry_points.txt").write_text(f"[umbp.backends]\n{name} = {target}\n")


def checkout(release: str, folder: Path, *paths: str) -> Path:
    """Writes a release's files from git's history into ``folder``. Skips the test without it."""
    import pytest

    commit, archive = commit_of(release), folder / "all.zip"
    command = ["git", "archive", f"--output={archive}", commit, *paths]
    root = RELEASES.parents[1]
    if not shutil.which("git") or subprocess.run(command, cwd=root, check=False).returncode:
        pytest.skip(f"this copy of the project lacks commit {commit}")
    shutil.unpack_archive(archive, folder)
    return folder
