# SPDX-License-Identifier: Apache-2.0
"""Pages lead to files, headings and commands that exist."""

import re
from pathlib import Path

import docs_site
import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = [*ROOT.glob("*.md"), *ROOT.glob("[!.]*/*.md")]


def test_links_to_files_of_the_project_are_names_on_the_site() -> None:
    rendered = docs_site.on_page_markdown(
        "[its\ndescription](../native/README.md#a), [`../a` b](other.md), [`x/y.py`](../x/y.py)"
    )
    assert rendered == "its\ndescription (`native/README.md`), [`../a` b](other.md), `x/y.py`"


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("dashboards/umbp.json", "dashboard.json"),
        ("deploy/alerts.yml", "alerts.yml"),
        ("deploy/kubernetes.yaml", "kubernetes.yaml"),
    ],
)
def test_a_link_to_a_file_for_operators_is_a_download(path: str, name: str) -> None:
    assert docs_site.on_page_markdown(f"[it](../{path})") == f"[it](files/{name})"
    assert "<a download " in docs_site.on_page_content(f'<a href="files/{name}">it</a>')


def test_every_file_that_a_page_asks_umbp_for_exists() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    named = {*re.findall(r"umbp file ([\w-]+\.\w+)", text)}
    assert "umbp-shared.service" in named
    assert named <= {path.name for path in (ROOT / "umbp/files").iterdir() if path.is_file()}


def test_names_in_code_stay_whole_and_its_text_stays_as_it_is() -> None:
    code = "a --kv-transfer-config &quot;b&quot; \\\n  /sys/kernel/mm/hugepages/hugepages-2048kB\n"
    html = docs_site.on_page_content(f"<p>c-d</p><pre><code>{code}</code></pre>")
    words = re.findall(r'<span class="word">(.*?)</span>', html)
    assert {"--kv-transfer-config", "&quot;b&quot;", "hugepages-2048kB"} <= {*words}
    assert re.sub(r"<[^>]*>", "", html) == f"c-d{code}"
    diagram = '<pre class="mermaid"><code>A --&gt; B</code></pre>'
    assert docs_site.on_page_content(diagram) == diagram


def test_only_a_table_of_prose_gets_the_labels_for_a_phone() -> None:
    def table(text: str) -> str:
        row = f"<tr><td>1</td><td>{text}</td></tr>"
        return f"<table><thead><tr><th>a</th><th><em>b</em></th></tr></thead>{row * 2}</table>"

    assert docs_site.on_page_content(table("2 ms")) == table("2 ms")
    html = docs_site.on_page_content(table("word " * 20))
    assert html.startswith("<table data-prose>")
    assert re.findall(r'<td data-label="(.*?)"', html) == ["a", "b", "a", "b"]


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


@pytest.mark.parametrize(
    "target",
    [
        "sizing.md",
        "troubleshooting.md#no-cache-hits",
        "migrate.md",
        "models.md",
        "upgrade.md",
    ],
)
def test_the_index_leads_to_the_answer_to_a_common_question(target: str) -> None:
    assert f"]({target})" in (ROOT / "docs/index.md").read_text(encoding="utf-8")


def test_the_pages_that_code_and_messages_name_exist() -> None:
    files = [*ROOT.glob("umbp/**/*.py"), *ROOT.glob("benchmarks/**/*.py"), *ROOT.glob("deploy/*")]
    text = "".join(file.read_text(encoding="utf-8") for file in files)
    named = set(re.findall(r"((?:docs|contributing|benchmarks)/[\w-]+\.md)(?:#([\w-]+))?", text))
    assert ("docs/migrate.md", "from-lmcache") in named
    assert [one for one in named if one[1] not in {"", *anchors(ROOT / one[0])}] == []


def test_every_make_target_that_a_page_names_exists() -> None:
    targets = re.findall(r"^([a-z]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    named = {
        name
        for page in PAGES
        for name in re.findall(r"(?:`|^    )make ([a-z]+)", page.read_text(), re.MULTILINE)
    }
    assert "demo" in named
    assert named <= {*targets}
