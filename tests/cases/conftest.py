# SPDX-License-Identifier: Apache-2.0
"""Fixtures for the tests of known bugs."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from held_pool import PATIENCE_S
from scheduler_rig import Engine, MakeRig, Rig


@pytest.fixture(scope="session")
def rig_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a short name: socket paths are."""
    return tmp_path_factory.mktemp("rig")


@pytest.fixture
def make_rig(rig_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeRig]:
    """Makes engines without a model; other fields than ``Engine``'s are connector options."""
    monkeypatch.setenv("UMBP_STRICT", "1")
    # Who passes a held load must not depend on the machine's speed. The simulator has slow loads.
    monkeypatch.setattr("umbp.fsm.admission.PATIENCE_S", PATIENCE_S)
    made: list[Rig] = []

    def make(**fields: Any) -> Rig:
        own = {name: fields.pop(name) for name in Engine.__slots__ if name in fields}
        made.append(Rig(Engine(rig_folder, options=fields, **own)))
        return made[-1]

    yield make
    for rig in made:
        rig.close()
