# SPDX-License-Identifier: Apache-2.0
"""The engines of a benchmark run one after another, and one may fail."""

import os
from pathlib import Path

from benchmarks.common.processes import Run, run_alone, wait_for_turn


class Engine:
    """Notes when it takes and leaves the GPU."""

    def __init__(self, name, diary: Path):
        self._name, self._diary = name, diary
        if name == "refused":
            raise ValueError("wrong option")
        wait_for_turn()
        self._note("takes")

    def _note(self, what):
        with self._diary.open("a") as file:
            file.write(f"{self._name} {what}\n")

    def round(self):
        if self._name == "crashing":
            os._exit(1)
        return self._name

    def close(self):
        self._note("leaves")


def test_engines_never_overlap_and_failures_lose_no_other(tmp_path, capsys):
    diary, measured = tmp_path / "diary", []
    runs = [
        Run(
            name,
            f"{__name__}:Engine",
            (name, diary),
            lambda one: measured.append(one.call("round")),
        )
        for name in ("a", "refused", "crashing", "b")
    ]
    assert run_alone(runs, logs=tmp_path) == ["refused", "crashing"]
    assert measured == ["a", "b"]
    assert diary.read_text() == "a takes\na leaves\ncrashing takes\nb takes\nb leaves\n"
    assert "refused failed: ValueError: wrong option" in capsys.readouterr().out


def test_an_engine_may_use_another_checkout(tmp_path):
    (tmp_path / "umbp").mkdir()
    (tmp_path / "umbp" / "__init__.py").write_text("old = True")
    found = []

    def measure(child):
        found.append(child.call("get_data", "umbp", "__init__.py"))

    # The module stands in for an engine: it can say what a package contains.
    run_alone(
        [Run("old", "importlib:import_module", ("pkgutil",), measure, str(tmp_path))], logs=tmp_path
    )
    assert found == [b"old = True"]
