# SPDX-License-Identifier: Apache-2.0
"""Fixtures for the tests of ``umbp size``."""

import pytest

from umbp import sizing


@pytest.fixture
def read(tmp_path):
    def read(text, **how):
        (tmp_path / "log").write_text(text, encoding="utf-8")
        return sizing.read_log(tmp_path / "log", **how)

    return read
