# SPDX-License-Identifier: Apache-2.0
"""Reads text files in the encodings in which editors and shells save them, in any locale."""

import json
import os
from pathlib import Path


def read_settings(path: Path, bytes_max: int = 16 << 20) -> tuple[str, str]:
    """Returns the text of a small file, and its encoding. Raises ``ValueError`` with the reason."""
    try:
        with open(os.path.expanduser(path), "rb") as file:
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise ValueError(error.strerror) from error
    if len(data) > bytes_max:
        raise ValueError(f"larger than {bytes_max >> 20} MiB")
    encoding = json.detect_encoding(data)
    try:
        return data.decode(encoding), encoding
    except UnicodeDecodeError as error:
        raise ValueError("not a text file in UTF-8") from error
