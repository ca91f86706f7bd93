# SPDX-License-Identifier: Apache-2.0
"""Tests with the files of earlier releases."""

import pytest
from old_releases import RELEASES


@pytest.fixture(params=sorted(one.name for one in RELEASES.iterdir() if any(one.glob("traces"))))
def release(request):
    """The name of each folder in ``tests/releases``."""
    return request.param
