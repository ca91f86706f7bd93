# SPDX-License-Identifier: Apache-2.0
"""Pools of ``memory`` and ``shared`` in real huge pages. These tests need root."""

import errno
import gc
import os

import pytest
from disk_rig import BLOCK, DiskRig, prompt
from reserved_pages import PAGE, count, free_pages, huge_mappings, reserved_pages
from shared_rig import Host
from waiting import until

from umbp.backends.base import HostSite
from umbp.backends.host import huge_file
from umbp.backends.shared import SharedPoolBackend
from umbp.cli.main import main
from umbp.connector.start.config import check_backend, read_options
from umbp.errors import ConfigError

pytestmark = pytest.mark.privileged

HUGE = {"use_hugepages": True}
BLOCKS = PAGE // BLOCK
"""So many fill a page."""


@pytest.fixture
def host():
    """Has four pages, and checks that all come back."""
    with reserved_pages(4):
        with Host() as host:
            yield host
        until(lambda: gc.collect() is not None and free_pages() == 4)


def check(raw, **site):
    _, backend, options = read_options(raw)
    check_backend(backend, options, HostSite(**{"rank_count": 1} | site))


@pytest.mark.parametrize("can_populate", [True, False])
def test_a_private_pool_takes_whole_pages_at_once_and_has_a_disk(host, monkeypatch, can_populate):
    if not can_populate:
        monkeypatch.setattr("umbp.backends.cache.memory_file._POPULATE_WRITE", -1)
    with DiskRig(host.folder, host=4 * BLOCKS + 3, options=HUGE) as rig:
        assert (count("free"), huge_mappings()) == (0, [4 * PAGE])
        rig.write(prompt(1))
    del rig
    gc.collect()
    with DiskRig(host.folder, host=BLOCKS, options=HUGE) as rig:
        assert rig.restore(prompt(1)) == 16


def test_ranks_with_one_pool_share_its_pages(host):
    site = {"rank_count": 2, "pool_socket": host.folder / "s/pool", "options": HUGE}
    with (
        DiskRig(host.folder, host=2 * BLOCKS + 1, **site) as first,
        DiskRig(host.folder, host=2 * BLOCKS + 1, rank=1, **site) as second,
    ):
        first.store(prompt(1))
        assert second.restore(prompt(1)) == 16
        assert huge_mappings() == [4 * PAGE] * 2


@pytest.mark.xslow
@pytest.mark.parametrize("starter", ["the engine", "an operator"])
def test_ranks_unmap_the_pool_of_a_dead_server_and_the_next_reads_the_disk(host, starter):
    # Neither the pool nor its halves are whole pages.
    blocks, settings = 3 * BLOCKS + 5, HUGE | host.disk()
    serves = starter == "an operator"

    def start():
        if serves:
            host.serve(blocks * BLOCK, **settings)

    start()
    options = host.options(None) if serves else host.options(blocks, **settings)
    ranks = [host.rank(options, rank=rank, rank_count=2) for rank in range(2)]
    assert huge_mappings() == [PAGE, PAGE]
    assert count("free") == count("resv") + 2, "all pages are allocated before a rank has them"
    for rank, one in enumerate(ranks):
        one.store(prompt(1, rank=rank))
    until(lambda: all(one.count("disk_objects") == 16 for one in ranks))
    host.kill()
    until(lambda: not any(one.has_server for one in ranks))
    start()
    for rank, one in enumerate(ranks):
        until(lambda one=one, rank=rank: one.has_server and one.restore(prompt(1, rank=rank)) == 16)
    assert huge_mappings() == [PAGE, PAGE]


@pytest.mark.parametrize(
    ("raw", "site"),
    [
        ({"total_capacity_bytes": 5 * PAGE}, {}),
        ({"capacity_bytes": PAGE}, {"rank_count": 5}),
        ({"total_capacity_bytes": PAGE}, {"engine_count": 5}),
        ({"backend": "shared", "capacity_bytes": 5 * PAGE}, {}),
    ],
)
def test_too_few_pages_stop_the_start_early_and_say_how_many(host, raw, site):
    address = {"address": str(host.address)} if "backend" in raw else {}
    with pytest.raises(ConfigError, match=r"5 huge pages of 2 MiB, but 4 are free; run \D+5 "):
        check(raw | address | HUGE, **site)


@pytest.mark.parametrize("kind", ["shared", "standalone"])
def test_a_server_without_its_pages_is_worth_another_start(host, capsys, kind):
    flags = [f"--address=unix://{host.folder}/a.grpc.sock", "--capacity-bytes=10MiB"]
    assert main(["serve", kind, *flags, "--use-hugepages"]) == 1
    assert "--use-hugepages asks for 5 huge pages of 2 MiB, but 4 are " in capsys.readouterr().err


@pytest.mark.xslow
@pytest.mark.parametrize("foreign", [{"dram_use_hugepages": 1}, {"cpu_hugepage_block_size": "2MB"}])
@pytest.mark.parametrize("backend", ["memory", "shared"])
@pytest.mark.parametrize("pages", [4, 5])
def test_options_that_a_release_ignored_take_pages_only_if_enough_are_free(
    host, caplog, foreign, backend, pages
):
    raw = foreign | {"backend": backend, "capacity_bytes": pages * PAGE}
    raw |= {"address": str(host.address)} if backend == "shared" else {}
    check(raw)
    assert ("umbp takes normal pages" in caplog.text) == (pages > 4)
    options = read_options(raw)[2]
    if backend == "shared":
        rig = host.rank(options)
    else:
        wish = {"use_hugepages": options.use_hugepages}
        rig = host.enter_context(DiskRig(host.folder, host=pages * BLOCKS, options=wish))
    rig.store(prompt(1))
    assert rig.restore(prompt(1)) == 16
    assert huge_mappings() == [4 * PAGE] * (pages == 4)


def test_a_page_that_linux_refuses_after_the_reservation_is_an_error(host, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(huge_file, "populate", lambda *_: False)
    monkeypatch.setattr(os, "posix_fallocate", refuse)
    with pytest.raises(ConfigError, match=r"Linux refuses them .* hugepages-2Mi"):
        DiskRig(host.folder, host=4 * BLOCKS, options=HUGE)
    assert free_pages() == 4


def test_an_engine_says_that_a_running_server_has_normal_pages(host, caplog):
    host.serve()
    check_backend(SharedPoolBackend, host.options(None, **HUGE), HostSite(rank_count=1))
    assert "`umbp serve shared` --use-hugepages" in caplog.text
