# SPDX-License-Identifier: Apache-2.0
"""Backend ``shared`` keeps every rule of the contract, with real servers."""

import pytest

from umbp.backends.shared import SharedPoolBackend
from umbp.backends.sharing.options import SharedOptions
from umbp.testing.conformance import CHECKS, Harness, check_epoch
from umbp.testing.conformance_class import CLASS_CHECKS
from umbp.testing.conformance_files import FILE_CHECKS
from umbp.testing.conformance_other_side import OTHER_SIDE_CHECKS

pytestmark = pytest.mark.slow


def names(check):
    return check.__name__


def options_for(host, case, **more):
    lanes = {"queue_limit": case.queue_limit, "transfer_threads": case.transfer_threads}
    more = {"capacity_bytes": case.capacity_bytes} | more
    return SharedOptions(address=str(host.address), **lanes, **more)


def on_disk(host, case, folder):
    return options_for(
        host, case, disk_path=str(folder), disk_capacity_bytes=4 * case.capacity_bytes
    )


@pytest.mark.parametrize("check", CHECKS, ids=names)
def test_a_pool_whose_rank_starts_the_server(host, check):
    check(lambda case: SharedPoolBackend.open_worker(options_for(host, case), case.site))


@pytest.mark.parametrize("check", OTHER_SIDE_CHECKS, ids=names)
def test_a_pool_whose_server_is_killed(host, check):
    def open_pool(case):
        if not case.site.rank:
            host.serve()
        options = options_for(host, case, capacity_bytes=None)
        return SharedPoolBackend.open_worker(options, case.site)

    check(Harness(open_pool, kill_other_side=host.kill, restart_other_side=host.serve))


@pytest.mark.parametrize("check", FILE_CHECKS, ids=names)
def test_a_pool_with_a_disk(host, check):
    check(
        lambda case, folder: SharedPoolBackend.open_worker(on_disk(host, case, folder), case.site)
    )


@pytest.mark.xslow
@pytest.mark.parametrize("check", CLASS_CHECKS, ids=names)
def test_the_class_with_a_disk(host, check):
    check(SharedPoolBackend, lambda case, folder: on_disk(host, case, folder))


def test_engines_that_only_know_the_address_share_the_epoch_on_the_servers_disk(host):
    host.serve(**host.disk())
    check_epoch(lambda: SharedPoolBackend.open_epoch(host.options(None)))
    epoch = SharedPoolBackend.open_epoch(host.options(None)).advance()
    assert SharedPoolBackend.open_epoch(SharedOptions(**host.disk())).current() == epoch
