# SPDX-License-Identifier: Apache-2.0
import os
from unittest import mock

import pytest


@pytest.fixture(autouse=True)
def own_environment():
    """vLLM sets environment variables when it makes a configuration."""
    with mock.patch.dict(os.environ):
        yield
