# SPDX-License-Identifier: Apache-2.0
"""Every mutant still fits the source, and the result is valid Python."""

import ast
from pathlib import Path

import pytest
from mutants import FINDINGS, MUTANTS, Mutant
from mutate import copy_project, mutated_text, stale

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.slow
def test_every_mutant_changes_the_program_and_leaves_a_program() -> None:
    assert stale(ROOT, MUTANTS) == []
    for mutant in MUTANTS:
        before = (ROOT / mutant.file).read_text(encoding="utf-8")
        after = mutated_text(ROOT, mutant)
        assert ast.dump(ast.parse(after, mutant.name)) != ast.dump(ast.parse(before)), mutant.name


def test_there_are_enough_and_no_two_are_the_same() -> None:
    assert len(MUTANTS) >= 12
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    assert len({(mutant.file, mutant.before, mutant.after) for mutant in MUTANTS}) == len(MUTANTS)


def test_each_pasted_scenario_has_a_mutant_of_its_own() -> None:
    pasted = {
        (f"{FINDINGS}::{node.name}",)
        for node in ast.parse((ROOT / FINDINGS).read_text(encoding="utf-8")).body
        if isinstance(node, ast.FunctionDef) and "Scenario(" in ast.unparse(node)
    }
    assert pasted == {one.tests for one in MUTANTS if one.tests[0].startswith(f"{FINDINGS}::")}


def test_a_copy_has_every_folder_that_tests_import_from(tmp_path, pytestconfig):
    copy_project(ROOT, tmp_path, None)
    folders = [path.resolve().relative_to(ROOT) for path in pytestconfig.getini("pythonpath")]
    assert [folder for folder in folders if not (tmp_path / folder).is_dir()] == []


def test_each_mutant_that_no_longer_applies_is_named() -> None:
    changed = Mutant("changed", "umbp/keys.py", "no such text", "", ())
    moved = Mutant("moved", "umbp/gone.py", "", "", ())
    renamed = Mutant("renamed", "umbp/keys.py", "class KeySpace", "", (f"{FINDINGS}::test_a[1]",))
    assert stale(ROOT, [renamed, changed, moved]) == [
        f"{FINDINGS}::test_a[1] of mutant 'renamed' does not exist",
        "umbp/keys.py has the text of mutant 'changed' 0 times",
        "umbp/gone.py of mutant 'moved' does not exist",
    ]
