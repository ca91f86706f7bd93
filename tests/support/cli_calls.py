# SPDX-License-Identifier: Apache-2.0
"""Runs commands of ``umbp`` in this process."""

import pytest

from umbp.cli.main import EXIT_USAGE, main


def usage_error(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Runs a command that must be refused, and returns the one line that it says."""
    try:
        status: object = main(arguments)
    except SystemExit as ending:
        status = ending.code
    output, error = capsys.readouterr()
    assert (status, output) == (EXIT_USAGE, "")
    assert error.endswith("\n")
    assert error.count("\n") == 1
    return error.strip()
