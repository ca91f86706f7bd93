# SPDX-License-Identifier: Apache-2.0
"""A pool with a store keeps the contract of all backends."""

import itertools
import json

import pytest

from umbp.backends.cache.store import writer
from umbp.testing.conformance import CHECKS
from umbp.testing.harness import harness_by_name


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_conformance(check, tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "_GATHER_S", 0.01)  # The checks' keys have no epoch of the store.
    folders = (tmp_path / str(number) for number in itertools.count())

    def make(case):
        options = {"store_url": str(next(folders)), "store_capacity_bytes": "16MiB"}
        return harness_by_name("memory", json.dumps(options)).open_pool(case)

    check(make)
