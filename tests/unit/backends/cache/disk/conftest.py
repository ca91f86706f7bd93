# SPDX-License-Identifier: Apache-2.0
"""Keeps a busy machine from looking like a disk that hangs."""

import pytest
from waiting import PATIENCE_S


@pytest.fixture(autouse=True)
def never_late(monkeypatch):
    monkeypatch.setattr("umbp.backends.cache.disk.tier.LATE_S", PATIENCE_S)


@pytest.fixture
def no_probe(monkeypatch):
    """Leaves damage for a load to find, and makes no file in a folder that the test deletes."""
    monkeypatch.setattr("umbp.backends.cache.disk.probe.Probe.run", lambda *_, **__: None)
