# SPDX-License-Identifier: Apache-2.0
"""``umbp file``."""

import sys
from pathlib import Path
from typing import Annotated, Final

import typer

from umbp.errors import ConfigError
from umbp.utils.console import say

_FOLDER: Final = Path(__file__).parents[1] / "files"
"""In a clone, it has links into dashboards/ and deploy/. A wheel has the files themselves."""


def file(
    name: Annotated[str, typer.Argument(metavar="NAME", help="A file, such as alerts.yml.")] = "",
) -> None:
    """Print the dashboard, the alerts, a unit or a manifest.

    The files are for Grafana, Prometheus, systemd and Kubernetes. Without NAME, lists them.
    """
    names = sorted(path.name for path in _FOLDER.glob("*") if path.is_file())
    if not names:
        raise ConfigError(f"{_FOLDER} has no files; install umbp from a whole clone")
    if not name:
        say(*names)
    elif name in names:
        sys.stdout.buffer.write((_FOLDER / name).read_bytes())
    else:
        raise ConfigError(f"umbp has no file {name!r}; choose one of {', '.join(names)}")
