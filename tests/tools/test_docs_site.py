# SPDX-License-Identifier: Apache-2.0
"""Pages lead to files, headings and commands that exist."""

import re
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [*ROOT.glob("*.md"), *ROOT.glob("[!.]*/*.md")]


def test_links_to_files_of_the_project_are_names_on_the_site(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(str(ROOT / "tools"))
    import docs_site

    try:
        rendered = docs_site.on_page_markdown(
            "[its\ndescription](../native/README.md#a), [`../a` b](other.md), [`x/y.py`](../x/y.py)"
        )
    finally:
        del sys.modules["docs_site"]
    assert rendered == "its\ndescription (`native/README.md`), [`../a` b](other.md), `x/y.py`"


def test_links_lead_to_files() -> None:
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for target in re.findall(r"\]\(([^)#:]+)[)#]", text):
            assert (page.parent / target).exists(), f"{page.name}: {target}"


def anchors(page: Path) -> set[str]:
    """Returns the names by which GitHub links to the headings of a page."""
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.M | re.S)
    headings = re.findall(r"^#+ (.*)", text, re.M)
    return {re.sub(r"[^\w -]", "", one.lower()).replace(" ", "-") for one in headings}


def test_links_lead_to_headings() -> None:
    links = [
        (page, target, anchor)
        for page in PAGES
        for target, anchor in re.findall(
            r"\]\(([^)#:]+\.md)?#([^)]+)\)", page.read_text(encoding="utf-8")
        )
    ]
    assert {"docs", "contributing"} <= {page.parent.name for page, _, _ in links}
    broken = [
        f"{page.name}: {target}#{anchor}"
        for page, target, anchor in links
        if anchor not in anchors(page.parent / (target or page.name))
    ]
    assert broken == []


def test_every_make_target_that_a_page_names_exists() -> None:
    targets = re.findall(r"^([a-z]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    named = {
        name
        for page in PAGES
        for name in re.findall(r"(?:`|^    )make ([a-z]+)", page.read_text(), re.MULTILINE)
    }
    assert "demo" in named
    assert named <= {*targets}
