# SPDX-License-Identifier: Apache-2.0
"""The work that a rank passes to a cache manager in the background."""

from managers import new_keys, open_manager, pin, store
from waiting import PATIENCE_S

from umbp.backends.host.upkeep import Upkeep


def test_a_rank_that_never_refreshes_keeps_nothing_of_its_pins():
    manager, keys = open_manager(2), new_keys(2)
    store(manager, *keys)
    upkeep = Upkeep(manager, is_local=False)
    for _ in range(20):
        upkeep.unpin(pin(manager, *keys).ticket, is_use=True)
        (task,) = upkeep._backlog
        task.result(PATIENCE_S)
    upkeep.close()
    assert not store(manager, *new_keys(2)).missing_keys
