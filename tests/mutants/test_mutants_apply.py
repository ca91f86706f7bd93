# SPDX-License-Identifier: Apache-2.0
"""Every mutant still fits the source, and the result is valid Python."""

import ast
from pathlib import Path

import pytest
from mutants import FINDINGS, MUTANTS, Mutant
from mutate import copy_project, mutated, stale

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.slow
def test_every_mutant_changes_the_program_and_leaves_a_program() -> None:
    assert stale(ROOT, MUTANTS) == []
    for mutant in MUTANTS:
        file, after = mutated(ROOT, mutant)
        before = (ROOT / file).read_text(encoding="utf-8")
        assert ast.dump(ast.parse(after, mutant.name)) != ast.dump(ast.parse(before)), mutant.name


def test_there_are_enough_and_no_two_are_the_same() -> None:
    assert len(MUTANTS) >= 12
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    assert len({(mutant.before, mutant.after) for mutant in MUTANTS}) == len(MUTANTS)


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


def test_a_mutant_follows_its_text_to_another_file(tmp_path) -> None:
    (tmp_path / "umbp/moved").mkdir(parents=True)
    (tmp_path / "umbp/moved/here.py").write_text("is_safe = True\n")
    mutant = Mutant("unsafe", "= True", "= False", ())
    assert mutated(tmp_path, mutant) == ("umbp/moved/here.py", "is_safe = False\n")


def test_each_mutant_that_no_longer_applies_is_named(tmp_path) -> None:
    (tmp_path / "umbp").mkdir()
    (tmp_path / "umbp/a.py").write_text("once = twice")
    (tmp_path / "umbp/b.py").write_text("twice")
    changed, copied = Mutant("changed", "never", "", ()), Mutant("copied", "twice", "", ())
    renamed = Mutant("renamed", "once", "", ("umbp/a.py::test_a[1]",))
    assert stale(tmp_path, [renamed, changed, copied]) == [
        "umbp/a.py::test_a[1] of mutant 'renamed' does not exist",
        "the text of mutant 'changed' is in no file",
        "the text of mutant 'copied' is in umbp/a.py, umbp/b.py",
    ]
