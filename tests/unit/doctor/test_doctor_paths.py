# SPDX-License-Identifier: Apache-2.0
"""Paths with a shell's variables, and a disk whose size or limit on writes is too small."""

from types import SimpleNamespace

import pytest
from doctor_findings import assert_found, found
from fake_host import healthy_host

from umbp.backends.cache.disk import budget
from umbp.backends.cache.disk.folder import open_folder
from umbp.doctor import disk

SIZES = {"total_capacity_bytes": "64MiB", "disk_capacity_bytes": "64MiB"}


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(disk, "_OBJECT_BYTES", 4096)
    made = healthy_host(tmp_path / "root")
    made.environment["HOME"] = "/home/me"
    return made


@pytest.mark.parametrize(
    ("path", "fix"),
    [
        ("$HOME/kv", "as '/home/me/kv'"),
        ("${HOME}/kv", "as '/home/me/kv'"),
        ("$UNSET/kv", "without a variable"),
    ],
)
@pytest.mark.parametrize("subject", ["disk", "start"])
def test_nobody_is_told_to_create_a_folder_named_after_a_variable(host, subject, path, fix):
    outcome = found(subject, host, SIZES | {"disk_path": path})
    assert_found(outcome, "fail", f"write option disk_path {fix}")
    assert "create it" not in outcome[1]


@pytest.mark.parametrize("name", ["disk_path", "report_dir", "socket_dir"])
def test_each_path_gets_a_warning_for_a_variable(host, name):
    sizes = SIZES if name == "disk_path" else {}
    assert_found(found("paths", host, sizes | {name: "$KV"}), "warn", name, "not expand $KV")
    assert_found(found("paths", host, sizes | {name: "~/kv$"}), "skip")


def test_a_folder_with_such_a_name_still_works(host):
    assert_found(found("disk", host, SIZES | {"disk_path": "$KV"}), "ok")


@pytest.mark.parametrize(
    "pool", [{"total_capacity_bytes": "256MiB"}, {"backend": "shared", "capacity_bytes": "256MiB"}]
)
def test_a_disk_that_is_smaller_than_the_pool_gets_a_warning(host, pool):
    options = pool | {"disk_path": "kv", "disk_capacity_bytes": "64MiB"}
    assert_found(found("disk", host, options), "warn", "smaller than the pool, 256 MiB")


@pytest.mark.parametrize("backend", ["memory", "shared"])
@pytest.mark.parametrize(
    ("limit", "said"), [(500, "only 500 bytes/s"), ("500KiB", "only 500 KiB/s"), ("18MiB", "")]
)
def test_an_implausible_limit_on_writes_gets_a_warning(host, backend, limit, said):
    pool = "capacity_bytes" if backend == "shared" else "total_capacity_bytes"
    options = {"backend": backend, pool: "64MiB", "disk_path": "kv", "disk_capacity_bytes": "64MiB"}
    outcome = found("disk", host, options | {"disk_write_bytes_per_s": limit})
    assert_found(outcome, "warn" if said else "ok", said)


@pytest.mark.parametrize("backend", ["memory", "shared"])
def test_a_spent_write_budget_gets_a_warning_until_it_is_lifted(host, tmp_path, backend):
    pool = "capacity_bytes" if backend == "shared" else "total_capacity_bytes"
    options = {"backend": backend, pool: "64MiB", "disk_capacity_bytes": "64MiB"}
    options["disk_path"] = str(tmp_path / "kv")
    assert_found(found("disk", host, options), "ok", "the write budget is")
    folder = open_folder(options["disk_path"])
    earlier = budget.Budget(folder, SimpleNamespace(written_bytes=0), is_on=True)
    assert earlier.allows(int(0.97 * budget.daily_bytes(tmp_path)))
    assert_found(found("disk", host, options), "warn", "costs hits", "set option disk_write_bytes")
    assert_found(found("disk", host, options | {"disk_write_bytes_per_s": "1GiB"}), "ok")
