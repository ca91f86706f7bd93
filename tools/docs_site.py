# SPDX-License-Identifier: Apache-2.0
"""Replaces links to files outside docs/ with the files' names, because the site lacks these files.

It also adds the page of patches. The file mkdocs.yml tells MkDocs to run this script.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

_LINK_OUTSIDE = re.compile(r"\[([^\]]*)\]\(\.\./([^)#]+)(?:#[^)]*)?\)")
_PATCHES = "contributing/patches.md"


def on_files(files: Any, config: Any) -> None:
    """Called by MkDocs with the files of docs/."""
    from mkdocs.structure.files import File

    page = Path(__file__).resolve().parents[1] / _PATCHES
    files.append(File.generated(config, page.name, abs_src_path=str(page)))


def on_page_markdown(markdown: str, **_: object) -> str:
    """Called by MkDocs with the text of each page; returns the text to render."""
    markdown = markdown.replace(f"](../{_PATCHES}", "](patches.md")
    return _LINK_OUTSIDE.sub(lambda match: _named(match[1], match[2]), markdown)


def _named(text: str, path: str) -> str:
    return f"`{path}`" if text.strip("`") == path else f"{text} (`{path}`)"
