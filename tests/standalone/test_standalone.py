# SPDX-License-Identifier: Apache-2.0
"""The standalone backend keeps the rules of ``umbp.backends.base``, with its lookup client."""

from collections.abc import Callable
from pathlib import Path

import peer_pool
import pytest
from peers import Peer

from umbp.backends import standalone
from umbp.testing.conformance import CHECKS, LOOKUP_CHECKS, OTHER_SIDE_CHECKS
from umbp.testing.conformance_objects import check_wrong_size

EVERY_CHECK = (*CHECKS, *LOOKUP_CHECKS, *OTHER_SIDE_CHECKS)


@pytest.mark.parametrize(
    "check",
    [check for check in EVERY_CHECK if check is not check_wrong_size],
    ids=lambda check: check.__name__,
)
def test_it_keeps_the_rules_of_a_backend(
    check: Callable[..., None], peer: Peer, folder: Path
) -> None:
    peer.run(peer_pool.conform, check, str(folder))


def forget_wrong_objects_at_once():
    standalone._WRONG_S = 0


def test_a_load_of_another_size_fails(peer: Peer, folder: Path) -> None:
    """MORI returns a part of a longer object. That fails the checksum, so it counts as wrong."""
    peer.run(forget_wrong_objects_at_once)
    peer.run(peer_pool.conform, check_wrong_size, str(folder))
