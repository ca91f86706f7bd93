# SPDX-License-Identifier: Apache-2.0
"""The benchmark of the cache manager's stores, with a small pool."""

import sys

import pytest

from benchmarks.cache import stores
from benchmarks.common.measure import REPOSITORY
from umbp.backends.cache import manager

pytestmark = pytest.mark.xslow


def test_each_cell_compares_two_checkouts(monkeypatch, capsys):
    monkeypatch.setattr(stores, "POOL_BLOCKS", 2500)
    monkeypatch.setattr(stores.gc, "freeze", lambda: None)
    stores.main(["--baseline", str(REPOSITORY), "--rounds", "2"])
    rows = capsys.readouterr().out.splitlines()[2:]
    assert [row.count(" = ") for row in rows] == [4] * 9


def test_a_checkout_gets_modules_of_its_own():
    assert stores.import_cache(REPOSITORY).manager is not manager
    assert sys.modules[manager.__name__] is manager
