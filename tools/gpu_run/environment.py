# SPDX-License-Identifier: Apache-2.0
"""The variables of all steps. With them, vLLM runs this clone's umbp without an installation."""

import os
import re
from pathlib import Path
from typing import Final

import umbp
from gpu_run import ROOT

_FIXED: Final = {
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "PYTHONUNBUFFERED": "1",
    "VLLM_NO_USAGE_STATS": "1",
}
_NOT_INHERITED: Final = ("PYTEST_ADDOPTS", "VLLM_API_KEY")


def in_front(variables: dict[str, str], name: str, *folders: Path) -> None:
    """Puts folders at the front of a search path."""
    variables[name] = os.pathsep.join(filter(None, [*map(str, folders), variables.get(name)]))


def variables_of_steps(site: Path) -> dict[str, str]:
    """Returns the variables, and writes umbp's entry points below ``site``, as pip would."""
    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    # Python 3.10 has no parser for TOML.
    groups = re.findall(r'^\[project\.entry-points\."(.+)"\]\n((?:.+\n)+)', project, re.M)
    entries = "".join(f"[{group}]\n{lines}" for group, lines in groups).replace('"', "")
    metadata = f"Metadata-Version: 2.1\nName: umbp\nVersion: {umbp.__version__}\n"
    info = site / f"umbp-{umbp.__version__}.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "entry_points.txt").write_text(entries, encoding="utf-8")
    (info / "METADATA").write_text(metadata, encoding="utf-8")
    variables = {name: one for name, one in os.environ.items() if name not in _NOT_INHERITED}
    in_front(variables, "PYTHONPATH", site, ROOT)
    return variables | _FIXED
