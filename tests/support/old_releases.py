# SPDX-License-Identifier: Apache-2.0
"""Where the files of earlier releases are (``tests/releases/README.md``)."""

from pathlib import Path

RELEASES = Path(__file__).resolve().parents[1] / "releases"
NAMES = ("fde7e0c", "367c53d")
