# SPDX-License-Identifier: Apache-2.0
"""Every file has a licence line, none has leftovers, and names have one meaning."""

import ast
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
LICENCE: Final = "# SPDX-License-Identifier: Apache-2.0"
LEFTOVERS: Final = ("TO" + "DO", "FIX" + "ME", "XX" + "X")


def python_files() -> list[Path]:
    """Every Python file under version control, or about to be."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed", allow_module_level=True)
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.py"],
        cwd=ROOT,
        check=False,
        capture_output=True,
        text=True,
    )
    if listed.returncode:
        pytest.skip(f"git lists no files here: {listed.stderr.strip()}", allow_module_level=True)
    return [ROOT / line for line in listed.stdout.splitlines() if (ROOT / line).is_file()]


FILES: Final = python_files()


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_the_tree_is_found() -> None:
    assert any(name(path) == "umbp/fsm/table.py" for path in FILES)


def test_every_file_begins_with_the_licence_line() -> None:
    heads = {name(path): path.read_text().splitlines()[:2] for path in FILES}
    assert [file for file, head in heads.items() if head and LICENCE not in head] == []


@pytest.mark.parametrize("word", LEFTOVERS)
def test_no_file_has_a_leftover(word: str) -> None:
    assert [name(path) for path in FILES if word in path.read_text()] == []


def package() -> dict[str, str]:
    return {name(path): path.read_text() for path in FILES if name(path).startswith("umbp/")}


def test_no_two_classes_of_the_package_have_one_name() -> None:
    files = defaultdict(list)
    for file, text in package().items():
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.ClassDef):
                files[node.name].append(file)
    assert {one: where for one, where in files.items() if len(where) > 1} == {}
