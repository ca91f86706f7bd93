# SPDX-License-Identifier: Apache-2.0
"""Engines and servers of backend ``shared`` work with those of each release since 0.13, both ways.

An engine refuses older servers. The code of these releases comes from the history.
Without one, these tests are skipped. CI runs them with the last release.
"""

import ast
import contextlib
import os
import subprocess
import sys

import psutil
import pytest
from disk_rig import prompt
from old_releases import checkout, since
from selection import xslow_but
from shared_rig import Host, clean, end, epoch_of, stopped
from waiting import until

from umbp.backends.base import HostSite, Prefix, PrefixUse
from umbp.backends.shared import SharedPoolBackend
from umbp.backends.sharing import probe
from umbp.backends.sharing.checks import check_server
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import main
from umbp.errors import BackendError, ConfigError
from umbp.machine.finding import Level

pytestmark = pytest.mark.slow

MIXED = since("0.13.0")
PATHS = ("umbp", "tests/support")
"""The package of a release, and the rigs of its tests."""

ENGINE = """
import os, sys, umbp
from disk_rig import NAMESPACE, prompt
from shared_rig import BackendError, Rank, SharedOptions, SharedPoolBackend, until
from umbp.backends.base import Prefix, PrefixUse

assert umbp.__file__.startswith(os.getcwd())
options = SharedOptions(address=sys.argv[1])
ranks = [Rank(options, rank=rank, rank_count=2) for rank in range(2)]
source = SharedPoolBackend.open_epoch(options)
source.narrow_to(NAMESPACE)
for line in sys.stdin:
    try:
        print(repr(eval(line)), flush=True)
    except BackendError as error:
        print(repr(str(error)), flush=True)
"""


@pytest.fixture(scope="module", params=xslow_but(MIXED, MIXED[-1]))
def old(request, tmp_path_factory):
    return checkout(request.param, tmp_path_factory.mktemp("release"), *PATHS)


@pytest.fixture(scope="module", params=xslow_but(["0.11.0", "0.12.0"], "0.12.0"))
def too_old(request, tmp_path_factory):
    return checkout(request.param, tmp_path_factory.mktemp("release"), *PATHS)


@pytest.fixture
def host():
    with Host() as host:
        yield host


def start_old_engine(host, old):
    """Returns a function that evaluates an expression in an engine of the release."""
    process = subprocess.Popen(
        [sys.executable, "-c", ENGINE, str(host.address)],
        cwd=old,
        env=os.environ | {"PYTHONPATH": f"{old}{os.pathsep}{old}/tests/support"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    host.enter_context(process)
    host.callback(process.kill)

    def ask(expression):
        print(expression, file=process.stdin, flush=True)
        return ast.literal_eval(process.stdout.readline())

    return ask


@pytest.mark.parametrize("first", ["the old server", "the new server"])
def test_old_and_new_engines_share_kv_and_resets_also_after_a_change_of_server(host, old, first):
    releases = (old, None) if first == "the old server" else (None, old)
    server = host.serve(release=releases[0], **host.disk())
    ask, source = start_old_engine(host, old), epoch_of(host)
    ranks = [host.rank(host.options(None), rank=rank, rank_count=2) for rank in range(2)]
    assert source.advance() == ask("source.current()")
    epoch = ask("source.advance()")
    assert source.current() == epoch
    for rank, one in enumerate(ranks):
        one.store(prompt(1, epoch=epoch, rank=rank))
        assert ask(f"ranks[{rank}].restore(prompt(1, {epoch=}, {rank=}))") == 16
        ask(f"ranks[{rank}].store(prompt(2, {epoch=}, {rank=}))")
        assert one.restore(prompt(2, epoch=epoch, rank=rank)) == 16

    end(server)
    clean(host)
    host.serve(release=releases[1], **host.disk())
    until(lambda: source.current() == ask("source.current()") == epoch)
    until(lambda: all(one.has_server for one in ranks))
    ask("until(lambda: all(one.has_server for one in ranks))")
    for rank, one in enumerate(ranks):
        assert one.restore(prompt(1, epoch=epoch, rank=rank)) == 16
        assert ask(f"ranks[{rank}].restore(prompt(2, {epoch=}, {rank=}))") == 16


def test_the_reset_command_reaches_an_old_engine_through_an_old_server(host, old):
    host.serve(release=old, **host.disk())
    ask, source = start_old_engine(host, old), epoch_of(host)
    seen = {ask("source.advance()")}
    for target in (host.address, host.folder / "disk") * 2:
        assert main(["reset", str(target)]) == 0
        epoch = ask("source.current()")
        assert source.current() == epoch not in seen
        seen.add(epoch)
    assert ask("source.advance()") == source.current() not in seen


def test_an_old_engine_hears_from_a_new_server_that_the_disk_lacks_its_reset(host, old):
    host.serve(**host.disk() | {"disk_path": host.folder / "not/mounted"})
    ask, source = start_old_engine(host, old), epoch_of(host)
    before = ask("source.current()")
    assert "has reached all engines, but not the disk" in ask("source.advance()")
    assert source.current() != before


def test_a_new_engine_finds_out_that_the_disk_of_an_old_server_lacks_its_reset(host, old):
    reason = "the server does not find its folder"
    (volume := host.folder / "volume").mkdir()
    disk = host.disk() | {"disk_path": volume / "kv"}
    server, source = host.serve(release=old, **disk), epoch_of(host)
    volume.rename(host.folder / "away")
    with pytest.raises(BackendError, match=reason):
        source.advance()
    end(server)
    host.serve(release=old, **disk)
    with pytest.raises(BackendError, match=reason):
        epoch_of(host).advance()


def test_the_doctor_judges_an_old_server(host, old, monkeypatch):
    server, options = host.serve(release=old), host.options(None)
    host.rank(options, rank=0, rank_count=2)
    assert check_server(options).level is Level.OK
    monkeypatch.setattr(probe, "ANSWER_S", 0.5)
    for process in (server, psutil.Process(server.pid).children()[1]):
        with stopped(process.pid):
            assert check_server(options).level is Level.FAIL


def test_an_old_server_keeps_the_waiting_prompt_that_a_new_engine_renews(host, old):
    host.serve(release=old)
    rank = host.rank(host.options(None))
    for number in range(12):
        rank.store(prompt(number))
        renewal = Prefix(prompt(0), PrefixUse.WAITING, "request", is_renewal=True)
        assert all(rank.pool.refresh(renewal).result())
    assert not rank.hit(prompt(1))


def test_a_new_server_holds_the_waiting_prompt_of_an_old_engine(host, old):
    host.serve()
    ask, rank = start_old_engine(host, old), host.rank(host.options(None), rank=0, rank_count=2)
    rank.store(prompt(0))
    hold = "Prefix(prompt(0), PrefixUse.WAITING, 'request')"
    assert all(ask(f"ranks[0].pool.refresh({hold}).result()"))
    for number in range(1, 12):
        rank.store(prompt(number))
    assert (rank.hit(prompt(0)), rank.hit(prompt(1))) == (16, 0)


def test_a_new_engine_shares_the_history_of_an_old_server(host, old):
    host.serve(release=old)
    with contextlib.closing(SharedPoolBackend.open_history(host.options(None), b"")) as history:
        assert history.is_complete


def test_an_engine_refuses_a_server_that_is_too_old_but_not_its_successor(host, too_old):
    server, options = host.serve(release=too_old), host.options(None)
    one_line = rf"^[^\n]*{host.address}[^\n]*restart it[^\n]*$"
    with pytest.raises(ConfigError, match=one_line):
        SharedPoolBackend.check_host(options, HostSite(rank_count=1))
    with pytest.raises(ConfigError, match=one_line):
        host.rank(options)
    end(server)
    assert PoolSettings.read(host.address)  # It has left them behind.
    SharedPoolBackend.check_host(options, HostSite(rank_count=1))
    host.serve()
    assert host.rank(options).has_server


def test_a_running_engine_does_not_join_a_server_that_is_too_old(host, too_old, caplog):
    server = host.serve()
    rank = host.rank(host.options(None))
    end(server)
    host.serve(release=too_old)
    until(lambda: "restart it" in caplog.text)
    assert not rank.has_server
