# SPDX-License-Identifier: Apache-2.0
"""A reset reaches all hosts of a store, or reports a failure."""

import errno
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from disk_rig import BLOCK, NAMESPACE, prompt
from shared_rig import Host
from store_pools import Fleet, Gate
from waiting import until

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.cache.store import epoch_poller, epochs
from umbp.backends.cache.store.labels import save_label
from umbp.backends.shared import SharedPoolBackend
from umbp.cli.main import main
from umbp.connector.identity.epoch_watch import open_epoch
from umbp.errors import BackendError
from umbp.stored import reset

OTHER = bytes(range(1, 17))


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path / "volume", late_s=0.5) as fleet:
        yield fleet


@pytest.fixture
def umbp(capsys):
    def run(*words):
        status = main([str(one) for one in words])
        return status, "".join(capsys.readouterr())

    return run


@pytest.fixture
def impatient():
    with mock.patch.object(epoch_poller, "RESET_S", 1.0), mock.patch.object(reset, "_ENGINES_S", 1):
        yield


def test_a_programs_reset_has_reached_its_namespace_when_it_returns(fleet):
    a, b, other = fleet.host(), fleet.host(), fleet.host(namespace=OTHER)
    a.write(keys := a.prompt(1))
    other.write(kept := other.prompt(1))
    b.await_hit(keys)
    before, common = b.epoch.current(), b.epoch.common_epoch()
    assert a.epoch.advance() == b.epoch.current() != before
    assert b.hit(keys) == b.hit(b.prompt(1)) == 0
    assert (other.prompt(1), b.epoch.common_epoch()) == (kept, common)
    until(lambda: fleet.used_bytes() < 17 * BLOCK)
    assert fleet.host(namespace=OTHER).restore(kept) == 16
    a.write(keys := a.prompt(1))
    b.await_hit(keys)


def test_hosts_may_reset_at_the_same_time(fleet):
    hosts = [fleet.host() for _ in range(4)]
    before = hosts[0].epoch.current()
    with ThreadPoolExecutor(4) as threads:
        assert before not in threads.map(lambda one: one.epoch.advance(), hosts)
    until(lambda: len({one.epoch.current() for one in hosts}) == 1)


def test_a_reset_names_a_host_that_is_cut_off_and_reaches_it_later(fleet, impatient, umbp):
    a, b = fleet.host(), fleet.host()
    before = b.epoch.current()
    with b.gate.hanging():
        with pytest.raises(BackendError, match=f"process {os.getpid()} on .* did not confirm"):
            a.epoch.advance()
        status, said = umbp("reset", fleet.url)
        assert (status, "KV may remain in an engine of" in said) == (1, True)
    until(lambda: b.epoch.current() == a.epoch.current() != before)


def test_a_reset_begins_no_poll_that_its_limit_might_cut_off(fleet, monkeypatch):
    a, b = fleet.host(), fleet.host()
    monkeypatch.setattr(epoch_poller, "_LAST_POLL_S", epoch_poller.RESET_S)
    monkeypatch.setattr(epochs, "living_records", polls := mock.Mock(wraps=epochs.living_records))
    with b.gate.hanging(), pytest.raises(BackendError, match="did not confirm"):
        a.epoch.advance()
    assert polls.call_count == 1


def test_a_reset_while_the_store_is_down_fails_and_is_made_up_for(fleet, impatient):
    a, b = fleet.host(), fleet.host()
    before, a.gate.errors["all"] = a.epoch.current(), OSError(errno.EIO, "no route")
    with pytest.raises(BackendError, match="no route"):
        a.epoch.advance()
    assert a.epoch.current() != before == b.epoch.current()
    a.gate.errors.clear()
    until(lambda: b.epoch.current() == a.epoch.current() != before)


def test_so_is_the_reset_of_a_host_that_has_never_reached_the_store(fleet, impatient):
    a, gate = fleet.host(), Gate(fleet.objects)
    before, gate.errors["all"] = a.epoch.current(), OSError(errno.EIO, "no route")
    b = fleet.host(gate=gate)
    with pytest.raises(BackendError, match="no route"):
        b.epoch.advance()
    gate.errors.clear()
    until(lambda: a.epoch.current() == b.epoch.current())
    assert b.epoch.current() != before


def test_a_host_that_no_listing_shows_has_the_reset_all_the_same(fleet):
    a, b = fleet.host(), fleet.host()
    with mock.patch.object(epochs, "record_times", return_value={}):
        assert a.epoch.advance() == b.epoch.current()


@pytest.mark.parametrize("harm", ["deleted", "zeros", "put back"])
def test_no_harm_to_a_token_brings_an_ended_epoch_back(fleet, harm):
    a, token = fleet.host(), fleet.objects.path / "v1/epochs" / NAMESPACE.hex()
    first, content = a.epoch.current(), token.read_bytes()
    with fleet.host() as other:
        second = other.epoch.advance()
    if harm == "deleted":
        token.unlink()
    else:
        token.write_bytes(content if harm == "put back" else bytes(32))
    seen = set()
    until(lambda: seen.add(a.epoch.current()) or seen - {second})
    assert first not in seen
    assert fleet.host().epoch.current() == a.epoch.current()


def leave_record(fleet, process_id, age_s=0.0, *, is_far=False):
    """The record of a process on this host is damaged."""
    record = msgspec.json.encode(epochs.Record("far", process_id))
    near = "0" * 16 if is_far else epochs._own_processes()
    path = f"engines/{NAMESPACE.hex()}-{near}-{process_id}-{'0' * 8}"
    fleet.objects.put(path, record if is_far else record[:20])
    os.utime(fleet.objects.path / "v1" / path, (time.time() - age_s,) * 2)


def test_a_reset_waits_for_no_engine_that_has_surely_ended(fleet, impatient):
    a = fleet.host()
    fleet.host().close()
    with subprocess.Popen(["true"]) as ended:
        ended.wait()
    leave_record(fleet, ended.pid)
    leave_record(fleet, ended.pid, epochs.DEAD_S + 5, is_far=True)
    a.epoch.advance()
    leave_record(fleet, ended.pid, epochs.DEAD_S - 60, is_far=True)
    with pytest.raises(BackendError, match=f"^process {ended.pid} on far did not"):
        a.epoch.advance()


@pytest.mark.parametrize("form", ["url", "path"])
def test_the_command_resets_all_namespaces_and_deletes_their_packs(fleet, umbp, form):
    a = fleet.host()
    with fleet.host(namespace=OTHER) as ended:
        ended.write(ended.prompt(1))
    a.write(a.prompt(1))
    before = a.epoch.current(), a.epoch.common_epoch()
    status, said = umbp("reset", getattr(fleet, form))
    assert (status, fleet.packs()) == (0, [])
    assert f"reset the store {fleet.url}; reached process {os.getpid()} on " in said
    assert not {a.epoch.current(), a.epoch.common_epoch()} & set(before)


def test_the_command_names_an_engine_that_keeps_kv(fleet, umbp):
    fleet.host().epoch.follow(keeps_kv=True)
    status, said = umbp("reset", fleet.url)
    assert (status, "cannot empty vLLM's own prefix cache in process" in said) == (1, True)


@pytest.mark.parametrize("command", ["reset", "disk"])
def test_a_mistyped_url_is_an_error_and_makes_no_folder(fleet, umbp, command):
    status, said = umbp(command, fleet.url)
    assert (status, "has no KV of umbp" in said, fleet.path.exists()) == (2, True, False)


def test_umbp_disk_shows_a_store_and_deletes_what_no_engine_uses(fleet, umbp):
    a = fleet.host()
    a.write(keys := a.prompt(1, 20))
    save_label(fleet.objects, NAMESPACE, {"dtype": "half"}, "my/model")
    with fleet.host(namespace=OTHER) as ended:
        ended.write(ended.prompt(1, 5))
    rows = json.loads(umbp("disk", fleet.url, "--json")[1])
    shown = [(one["model"], one["objects"], one["is_in_use"]) for one in rows]
    assert shown == [(None, 5, False), ("my/model", 20, True)]
    assert "my/model" in umbp("disk", fleet.path)[1]
    assert umbp("disk", fleet.url, "--remove", "--namespace", "0001")[0] == 1
    assert umbp("disk", fleet.url, "--remove") == (0, f"{fleet.url}: deleted 80 KiB\n")
    assert fleet.host().restore(keys) == 20


class SharedEngine:
    """An engine of backend ``shared`` on a host of its own."""

    def __init__(self, fleet):
        self.host = fleet.enter_context(Host())
        options = self.host.options(store_url=fleet.url, store_capacity_bytes=1024 * BLOCK)
        self.rank = self.host.rank(options)
        config = SimpleNamespace(backend=SharedPoolBackend, backend_options=options)
        self.epoch = open_epoch(config, NAMESPACE)
        self.epoch.follow(keeps_kv=False)
        fleet.callback(self.epoch.close)

    def prompt(self):
        return prompt(1, epoch=self.epoch.current())

    def write(self):
        self.rank.store(keys := self.prompt())
        self.rank.pool.refresh(Prefix(keys, PrefixUse.IDLE, "r")).result()
        return keys


def test_servers_of_shared_share_blocks_and_resets_with_each_other_and_with_memory(tmp_path, umbp):
    with Fleet(tmp_path / "volume") as fleet:
        a, b, c = SharedEngine(fleet), SharedEngine(fleet), fleet.host()
        seen = {c.epoch.current()}

        def require_one_new_epoch():
            assert {a.epoch.current(), b.epoch.current(), c.epoch.current()}.isdisjoint(seen)
            until(lambda: a.prompt() == b.prompt() == c.prompt(1))
            assert b.rank.hit(b.prompt()) == 0
            seen.add(c.epoch.current())
            keys = a.write()
            until(lambda: b.rank.restore(keys) == c.restore(keys) == 16)

        keys = a.write()
        until(lambda: b.rank.restore(keys) == 16)
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(lambda one: one.epoch.advance(), (a, b)))
        require_one_new_epoch()
        common = b.epoch.common_epoch()
        assert umbp("reset", a.host.address)[0] == 0
        assert b.epoch.common_epoch() != common
        require_one_new_epoch()


def test_a_server_confirms_a_reset_only_after_its_engines(fleet, umbp):
    engine = SharedEngine(fleet)
    with mock.patch.object(engine.epoch._file, "peek", side_effect=OSError("silent")):
        with mock.patch.object(reset, "_ENGINES_S", 3):
            status, said = umbp("reset", fleet.url)
        assert (status, f"process {engine.host.server_id} on " in said) == (1, True)
    assert umbp("reset", fleet.url)[0] == 0
