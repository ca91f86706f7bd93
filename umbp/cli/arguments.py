# SPDX-License-Identifier: Apache-2.0
"""Arguments that several commands take."""

import json
from pathlib import Path
from typing import Any

from umbp.errors import ConfigError


def key_value(text: str) -> tuple[str, Any]:
    """Reads the argument of ``--option``. The value is JSON or plain text."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise ConfigError(f"--option {text!r} is not of the form KEY=VALUE")
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value


def check_output(flag: str, path: Path | None) -> None:
    """Refuses an output file whose folder is missing, before the command does its work."""
    if path is not None and not path.absolute().parent.is_dir():
        raise ConfigError(f"{flag} {path}: its folder does not exist, create it")


def write_json(path: Path, result: object) -> None:
    """Writes the file that ``--json`` names."""
    try:
        path.write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            f"--json {path} cannot be written ({error.strerror}); name another file"
        ) from error
