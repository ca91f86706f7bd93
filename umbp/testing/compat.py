# SPDX-License-Identifier: Apache-2.0
"""Functions of the test kit that ``check_backend`` has replaced."""

from umbp.testing.conformance import LOOKUP_CHECKS, OTHER_SIDE_CHECKS, Harness
from umbp.testing.conformance_rig import PATIENCE_S


def check_lookup_client(harness: Harness, patience_s: float = PATIENCE_S) -> None:
    """Runs every check of a ``LookupClient``."""
    for check in LOOKUP_CHECKS:
        check(harness, patience_s)


def check_other_side(harness: Harness, patience_s: float = PATIENCE_S) -> None:
    """Runs every check that kills the backend's server."""
    for check in OTHER_SIDE_CHECKS:
        check(harness, patience_s)
