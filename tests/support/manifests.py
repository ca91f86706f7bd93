# SPDX-License-Identifier: Apache-2.0
"""The Kubernetes example, and the change that the manual shows for a disk."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
EXAMPLE = (ROOT / "deploy/kubernetes.yaml").read_text()


def with_disk(manifest):
    """Puts the added lines of the manual's diff below their unchanged line."""
    (diff,) = re.findall(r"```diff\n(.*?)```", (ROOT / "docs/deploy.md").read_text(), re.S)
    hunks = re.findall(r"^ (.*\n)((?:\+.*\n)+)", diff, re.M)
    assert "".join(f" {line}{added}" for line, added in hunks) == diff
    for line, added in hunks:
        assert manifest.count(f"\n{line}") == 1, line
        manifest = manifest.replace(f"\n{line}", f"\n{line}" + re.sub(r"(?m)^\+", "", added))
    return manifest
