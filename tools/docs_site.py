# SPDX-License-Identifier: Apache-2.0
"""Replaces links to files outside docs/ with the files' names, because the site lacks these files.

It also adds some pages for programmers. The file mkdocs.yml tells MkDocs to run this script.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

_LINK_OUTSIDE = re.compile(r"\[([^\]]*)\]\(\.\./([^)#]+)(?:#[^)]*)?\)")
_SIBLING = re.compile(r"\]\((?=[\w-]+\.md)")
_ADDED = ("architecture.md", "lifecycle.md", "write-a-backend.md", "patches.md")
"""These are in contributing/."""


def on_files(files: Any, config: Any) -> None:
    """Called by MkDocs with the files of docs/."""
    from mkdocs.structure.files import File

    for name in _ADDED:
        path = Path(__file__).resolve().parents[1] / "contributing" / name
        files.append(File.generated(config, name, abs_src_path=str(path)))


def on_page_markdown(markdown: str, page: Any = None, **_: object) -> str:
    """Called by MkDocs with the text of each page; returns the text to render."""
    if page is not None and page.file.src_uri in _ADDED:
        markdown = _SIBLING.sub("](../contributing/", markdown).replace("](../docs/", "](")
    for name in _ADDED:
        markdown = markdown.replace(f"](../contributing/{name}", f"]({name}")
    return _LINK_OUTSIDE.sub(lambda match: _named(match[1], match[2]), markdown)


def _named(text: str, path: str) -> str:
    return f"`{path}`" if text.strip("`") == path else f"{text} (`{path}`)"
