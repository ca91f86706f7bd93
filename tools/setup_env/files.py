# SPDX-License-Identifier: Apache-2.0
"""Writes the files that each set-up renews, while programs of an earlier one may read them."""

from pathlib import Path


def replace_text(file: Path, text: str) -> None:
    """Gives a file this text. A reader gets the old text or the new one, and never a part."""
    new = file.with_name(f"{file.name}.new")
    new.write_text(text, encoding="utf-8")
    new.replace(file)
