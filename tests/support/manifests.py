# SPDX-License-Identifier: Apache-2.0
"""The Kubernetes example, and the changes that the manual shows."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
EXAMPLE = (ROOT / "deploy/kubernetes.yaml").read_text()


def with_disk(manifest):
    return changed(manifest, "recipes.md")


def changed(manifest, page):
    """Applies the diff of a page. Each of its changes is below one unchanged line."""
    (diff,) = re.findall(r"```diff\n(.*?)```", (ROOT / "docs" / page).read_text(), re.S)
    hunks = re.findall(r"^ (.*\n)((?:-.*\n)*)((?:\+.*\n)+)", diff, re.M)
    assert "".join(f" {''.join(hunk)}" for hunk in hunks) == diff
    for line, *changes in hunks:
        old, new = (f"\n{line}" + re.sub(r"(?m)^.", "", one) for one in changes)
        assert manifest.count(old) == 1, old
        manifest = manifest.replace(old, new)
    return manifest
