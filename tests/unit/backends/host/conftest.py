# SPDX-License-Identifier: Apache-2.0
"""Fixtures for the tests that check pools against a made-up host."""

import pytest
from fake_host import GIB
from numa_hosts import BACKENDS


@pytest.fixture(params=BACKENDS)
def pool(request, host):
    """Returns the options for a pool of each backend. The test's module defines ``host``."""
    raw = {"backend": request.param, **BACKENDS[request.param]}
    if request.param == "standalone":
        raw["address"] = f"unix://{host.root}/run/a.grpc.sock"
    return lambda size_gib: raw | {"capacity_bytes": size_gib * GIB}
