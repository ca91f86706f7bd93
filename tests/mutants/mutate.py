# SPDX-License-Identifier: Apache-2.0
"""Applies a mutant to a copy of the project."""

import shutil
from collections.abc import Iterable
from pathlib import Path

from mutants import Mutant

_COPIED = ("umbp", "tests", "tools", "pyproject.toml")


def mutated_text(root: Path, mutant: Mutant) -> str:
    """Returns the text of the mutant's file after the edit.

    Raises:
        ValueError: The text to replace does not occur exactly once, so the table is out of date.
    """
    text = (root / mutant.file).read_text(encoding="utf-8")
    count = text.count(mutant.before)
    if count != 1:
        raise ValueError(f"{mutant.file} has the text of mutant {mutant.name!r} {count} times")
    return text.replace(mutant.before, mutant.after)


def stale(root: Path, mutants: Iterable[Mutant]) -> list[str]:
    """Returns a line for each mutant whose text, file or tests are gone."""
    lines = []
    for mutant in mutants:
        files = (mutant.file, *(test.partition("::")[0] for test in mutant.tests))
        if gone := [file for file in files if not (root / file).is_file()]:
            lines.append(f"{gone[0]} of mutant {mutant.name!r} does not exist")
            continue
        for test in mutant.tests:
            file, _, name = test.partition("[")[0].partition("::")
            if name and f"def {name}(" not in (root / file).read_text(encoding="utf-8"):
                lines.append(f"{test} of mutant {mutant.name!r} does not exist")
        try:
            mutated_text(root, mutant)
        except ValueError as error:
            lines.append(str(error))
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
        (folder / mutant.file).write_text(mutated_text(root, mutant), encoding="utf-8")
