# SPDX-License-Identifier: Apache-2.0
"""The parts of ``tools/gpu_report.py``."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]


class CannotRun(Exception):
    """No step can run. The message is one line, with the fix."""
