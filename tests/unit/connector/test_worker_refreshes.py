# SPDX-License-Identifier: Apache-2.0
"""What a worker tells its pool about prefixes and epochs."""

from concurrent.futures import Future

from umbp.backends.base import PrefixUse, TransferOutcome
from umbp.connector.metadata import RankLoss, RefreshPlan, StepMetadata
from umbp.errors import BackendUnavailable

from .worker_bench import make_side, plan, step


def checked(check_id):
    refresh = RefreshPlan("a", PrefixUse.RUNNING.value, 2, b"a\0b\0c\0", [(0, 0, 3, 1)])
    refresh.check_id = check_id
    return refresh


def test_an_epoch_is_dropped_when_it_ends_and_after_its_last_store():
    (side, pool), dropped = make_side(), []
    pool.drop_epoch = dropped.append
    step(side, StepMetadata(7, stores=[plan(1, epoch=7)]))
    assert dropped == []
    step(side, StepMetadata(8))
    assert dropped == [7]
    pool.end(1, TransferOutcome.DONE)
    step(side, StepMetadata(8))
    assert dropped == [7, 7]


def test_a_late_result_is_reported_even_if_earlier_refreshes_have_failed():
    side, pool = make_side()
    cancelled, failed, late = futures = [Future() for _ in range(3)]
    pool.refresh = lambda _: futures.pop(0)
    step(side, StepMetadata(0, refreshes=[checked(number) for number in (1, 2, 3)]))
    cancelled.cancel()
    failed.set_exception(BackendUnavailable("gone"))
    assert side.take_reply() is None
    late.set_result([True, False, False])
    assert side.take_reply().losses == [RankLoss(3, {0: [1, 2]})]
