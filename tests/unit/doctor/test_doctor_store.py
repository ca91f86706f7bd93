# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor`` with a store in a folder, and with the URL of a bucket that it cannot open."""

import errno
import importlib.util
import json
import os
import shutil
import threading
import time
import types
from pathlib import Path

import attrs
import pytest
import torch
from doctor_findings import assert_found, found, look
from fake_host import GIB, NO_GPU, FakeHost

from umbp.backends.cache.store.folder import Folder
from umbp.backends.cache.store.packs import FOLDER, Pack
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import main
from umbp.doctor import copy_paths, store, store_trial
from umbp.doctor.host import Probed
from umbp.doctor.plan import read_plan

MIB = 1 << 20
HOST = FakeHost(versions={}, torch=Probed(NO_GPU))
THEIRS = Pack.of([bytes(64)], 4096, 0, 1000)


@pytest.fixture(autouse=True)
def shared_volume(monkeypatch):
    """Every folder counts as one on a network, and no credentials exist."""
    monkeypatch.setattr(store, "is_local", lambda _: False)
    monkeypatch.setattr(store, "is_in_memory", lambda _: False)
    for name in [one for one in os.environ if one.startswith("AWS_")]:
        monkeypatch.delenv(name)


def config(url, capacity="64MiB", **more):
    options = {"store_url": str(url), "store_capacity_bytes": capacity}
    return options | {"total_capacity_bytes": "1MiB"} | more


def check(url, *rest, **more):
    return found("store", HOST, config(url, *rest, **more))


def tree(path):
    return {one: one.is_file() and one.read_bytes() for one in path.rglob("*")}


def raising(error):
    def call(*_, **__):
        raise error

    return call


def volume_with(monkeypatch, total, free):
    usage = types.SimpleNamespace(total=total, used=total - free, free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)


def test_an_engine_without_a_store_skips_the_check():
    assert_found(found("store", HOST), "skip")


@pytest.mark.parametrize("name", ["", "new"])
def test_a_healthy_folder_is_measured_and_left_as_it_was(tmp_path, name):
    outcome = check(tmp_path / name)
    assert_found(outcome, "ok", "take up to 64 MiB; writes ", "/s, reads ", "without a GPU")
    assert ("does not exist yet" in outcome[1]) == bool(name)
    assert not tree(tmp_path)


def test_the_objects_of_engines_and_users_stay(tmp_path):
    folder = Folder(tmp_path)
    now = THEIRS._replace(stamp_ms=time.time_ns() // 10**6)
    for path in (THEIRS.path, now.path, f"{FOLDER}/notes.txt", "epochs/all"):
        folder.put(path, b"theirs")
    before = tree(tmp_path)
    assert_found(check(tmp_path), "ok")
    assert tree(tmp_path) == before


@pytest.mark.parametrize(("round_s", "most_bytes"), [(1000, 16 * MIB), (0, 2 * MIB)])
def test_engines_could_evict_the_packs_which_take_little_room_and_time(
    tmp_path, monkeypatch, round_s, most_bytes
):
    put, packs, held = Folder.put, [], []

    def watched(self, path, data, **how):
        put(self, path, data, **how)
        packs.append(Pack.parse(path))
        assert packs[-1].size_bytes == len(data)
        held.append(
            sum(one.size_bytes for one in filter(None, map(Pack.parse, self.paths(FOLDER))))
        )

    monkeypatch.setattr(Folder, "put", watched)
    monkeypatch.setattr(store_trial, "_ROUND_S", round_s)
    monkeypatch.setattr(store_trial, "_now_ms", lambda: 12345)
    volume_with(monkeypatch, 100 * GIB, 100 * GIB)
    assert_found(check(tmp_path, "1GiB"), "ok")
    assert {(one.rank, one.stamp_ms) for one in packs} == {(65535, 12345)}
    assert max(held) == most_bytes


@pytest.mark.parametrize(
    ("rate", "more", "how", "level", "words"),
    [
        (384, {}, {}, "ok", "so the store pays; "),
        (383, {}, {}, "warn", "helps only under load"),
        (128, {}, {}, "warn", "helps only under load"),
        (127, {}, {}, "warn", "umbp will not use it below 128 MiB/s"),
        (127, {"disk_restore": "always"}, {}, "warn", "raises TTFT"),
        (192, {}, {"ranks": 2, "nodes": 2}, "ok", "192 MiB/s on each host, so the store pays"),
        (384, {}, {"dp_size": 2}, "ok", "unless several of this host's 2 engines"),
    ],
)
def test_the_read_rate_decides_whether_it_pays(
    tmp_path, monkeypatch, rate, more, how, level, words
):
    monkeypatch.setattr(store_trial, "sample_rate", lambda *_: rate * MIB)
    plan = attrs.evolve(read_plan(config(tmp_path, **more), **how), prefill_tokens_per_s=3072)
    one = look("store", HOST, plan)
    outcome = one.level.value, f"{one.what}; {one.advice}"
    assert_found(outcome, level, f"reads {rate} MiB/s; reading beats prefill from 384 MiB/s", words)


@pytest.mark.parametrize(
    ("kind", "words"), [("is_local", "local file system"), ("is_in_memory", "this host's memory")]
)
def test_a_volume_that_other_hosts_lack_gets_a_warning(tmp_path, monkeypatch, kind, words):
    monkeypatch.setattr(store, kind, lambda _: True)
    assert_found(check(tmp_path), "warn", words, "a volume that all hosts mount")


def test_a_store_below_the_size_of_the_pool_gets_a_warning(tmp_path):
    assert_found(check(tmp_path, total_capacity_bytes="65MiB"), "warn", "smaller than this host's")


def test_what_the_store_has_counts_as_room(tmp_path, monkeypatch):
    volume_with(monkeypatch, 100 * MIB, 20 * MIB)
    assert_found(check(tmp_path), "warn", "may take only 3 MiB", "lower option store_capacity")
    Folder(tmp_path).put(THEIRS._replace(block_bytes=80 * MIB).path, b"")
    assert_found(check(tmp_path), "ok")
    monkeypatch.setattr(store, "_COUNT_S", -1)
    assert_found(check(tmp_path), "ok", "too many objects")


def test_a_folder_that_is_not_mounted_fails(tmp_path):
    assert_found(check(tmp_path / "nfs/kv"), "fail", "nfs does not exist; mount or create it")
    assert not tree(tmp_path)


def test_a_folder_that_cannot_be_private_fails(tmp_path, monkeypatch):
    (path := Folder(tmp_path).path).mkdir()
    path.chmod(0o777)
    monkeypatch.setattr(Path, "chmod", raising(PermissionError()))
    assert_found(check(tmp_path), "fail", "others could read the KV; set option store_url")


@pytest.mark.parametrize(
    ("method", "error", "level", "words"),
    [
        ("put", errno.EROFS, "fail", "cannot write in file://"),
        ("put", errno.ENOSPC, "warn", "is full; free some space"),
        ("paths", errno.ESTALE, "fail", "cannot list in file://"),
        ("read", errno.EIO, "fail", "cannot read in file://"),
        ("delete", errno.EACCES, "fail", "cannot delete in file://"),
    ],
)
def test_a_fault_names_its_step(tmp_path, monkeypatch, method, error, level, words):
    monkeypatch.setattr(Folder, method, raising(OSError(error, os.strerror(error))))
    assert_found(check(tmp_path), level, words)
    assert bool(tree(tmp_path)) == (method == "delete")


def test_other_bytes_fail(tmp_path, monkeypatch):
    monkeypatch.setattr(Folder, "read", lambda _, __, span, *___, **____: [bytes(len(span))])
    assert_found(check(tmp_path), "fail", "returns other bytes")


def test_ctrl_c_leaves_nothing_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(store_trial, "sample_rate", raising(KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        check(tmp_path)
    assert not tree(tmp_path)


@pytest.mark.parametrize(("stale", "words"), [(2, "only after"), (10**9, "lacks a new object")])
def test_a_cached_listing_gets_a_warning(tmp_path, monkeypatch, stale, words):
    paths, calls = Folder.paths, []

    def cached(self, *where):
        if self.path.is_relative_to(tmp_path):
            calls.append(where)
        return paths(self, *where) if len(calls) > stale else iter(())

    monkeypatch.setattr(Folder, "paths", cached)
    monkeypatch.setattr(store_trial, "LISTING_S", 0.05)
    monkeypatch.setattr(store_trial, "_POLL_S", 0.01)
    assert_found(check(tmp_path), "warn", words, "turn off the cache of listings")
    assert not tree(tmp_path)


@pytest.mark.slow
def test_a_write_that_hangs_fails_and_is_deleted_when_it_ends(tmp_path, monkeypatch):
    put, goes_on, writers = Folder.put, threading.Event(), []

    def hanging(self, *what, **how):
        writers.append(threading.current_thread())
        goes_on.wait()
        put(self, *what, **how)

    monkeypatch.setattr(Folder, "put", hanging)
    monkeypatch.setattr(store_trial, "STEP_S", 1)
    assert_found(check(tmp_path), "fail", "hangs: it cannot write within 1 s; check its mount")
    goes_on.set()
    writers[0].join()
    assert not any(tree(tmp_path).values())


def test_a_bucket_needs_obstore_and_credentials(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: True)
    assert_found(check("s3://bucket/kv"), "fail", "needs credentials; set AWS_ACCESS_KEY_ID")
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    assert_found(check("s3://bucket/kv"), "fail", "needs obstore; install")


@pytest.mark.parametrize("url", ["s3://key:$hunter2@bucket/kv", "s3://bucket/kv?secret=hunter2"])
def test_a_password_in_the_url_reaches_no_output(monkeypatch, capsys, url):
    monkeypatch.setattr("umbp.doctor.host.Host", lambda: HOST)
    for flags in (["--all"], ["--json"]):
        assert main(["doctor", "--config", json.dumps(config(url)), *flags]) == 1
        said = "".join(capsys.readouterr())
        assert "keys belong in AWS's variables" in said
        assert "hunter2" not in said


def test_a_variable_in_the_folder_is_named():
    assert_found(found("paths", HOST, config("file:///$VOLUME/kv")), "warn", "not expand $VOLUME")


@pytest.mark.slow
def test_the_check_of_copies_leaves_the_store_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(Folder, "__init__", raising(AssertionError("it has opened the store")))
    *_, finding = copy_paths.examine(
        config(tmp_path, total_capacity_bytes="64MiB"), torch.device("cpu")
    )
    assert finding.level.value == "ok", finding


@pytest.fixture
def joining(monkeypatch):
    """Checks an engine that only joins a server with this store."""

    def check(url):
        settings = PoolSettings(
            capacity_bytes=MIB, store_url=str(url), store_capacity_bytes=32 * MIB
        )
        monkeypatch.setattr(SharedOptions, "find_server", lambda _: settings)
        return found("store", HOST, {"backend": "shared", "address": "unix:///run/kv/pool.sock"})

    return check


def test_the_store_of_a_server_is_checked_only_where_it_can_be_reached(
    tmp_path, monkeypatch, joining
):
    assert_found(joining("s3://bucket/kv"), "skip", "has it in s3://bucket/kv; run umbp doctor")
    assert_found(joining(tmp_path / "kv"), "skip", "beside the server")
    assert_found(joining(tmp_path), "ok", "take up to 32 MiB")
    monkeypatch.setattr(Folder, "put", raising(OSError(errno.EROFS, "read-only")))
    assert_found(joining(tmp_path), "warn", "cannot write", "beside the server")
