# SPDX-License-Identifier: Apache-2.0
"""Applies a mutant to a copy of the project."""

import functools
import shutil
from collections.abc import Iterable
from pathlib import Path

from mutants import Mutant

_MUTATED = ("umbp", "lab", "tests/soak")
_COPIED = ("umbp", "lab", "tests", "tools", "pyproject.toml")


@functools.cache
def _sources(root: Path) -> dict[str, str]:
    files = (file for folder in _MUTATED for file in sorted((root / folder).rglob("*.py")))
    return {file.relative_to(root).as_posix(): file.read_text(encoding="utf-8") for file in files}


def files_of(root: Path, mutant: Mutant) -> list[str]:
    """Returns a file's path for each time that it has the mutant's text."""
    sources = _sources(root).items()
    return [file for file, text in sources for _ in range(text.count(mutant.before))]


def mutated(root: Path, mutant: Mutant) -> tuple[str, str]:
    """Returns the path of the mutant's file, and its text after the edit."""
    (file,) = files_of(root, mutant)
    return file, _sources(root)[file].replace(mutant.before, mutant.after)


def stale(root: Path, mutants: Iterable[Mutant]) -> list[str]:
    """Returns a line for each mutant whose text is gone or ambiguous, or whose tests are gone."""
    lines = []
    for mutant in mutants:
        for test in mutant.tests:
            file, _, name = test.partition("[")[0].partition("::")
            path = root / file
            if not path.is_file() or (name and f"def {name}(" not in path.read_text("utf-8")):
                lines.append(f"{test} of mutant {mutant.name!r} does not exist")
        if len(files := files_of(root, mutant)) != 1:
            where = ", ".join(files) or "no file"
            lines.append(f"the text of mutant {mutant.name!r} is in {where}")
    return lines


def copy_project(root: Path, folder: Path, mutant: Mutant | None) -> None:
    """Copies everything that tests need into a folder, and applies a mutant if there is one."""
    for name in _COPIED:
        source = root / name
        if source.is_dir():
            ignored = shutil.ignore_patterns("__pycache__")
            shutil.copytree(source, folder / name, ignore=ignored)
        else:
            shutil.copy2(source, folder / name)
    if mutant is not None:
        file, text = mutated(root, mutant)
        (folder / file).write_text(text, encoding="utf-8")
