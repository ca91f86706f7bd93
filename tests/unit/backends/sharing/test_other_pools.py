# SPDX-License-Identifier: Apache-2.0
"""An engine that starts a pool beside another says why, and counts the other's memory."""

import contextlib
import logging
import socket

import pytest

from umbp.backends.shared import SharedPoolBackend
from umbp.backends.sharing.options import SharedOptions
from umbp.connector.identity.hiding import hidden
from umbp.connector.identity.namespace import digest
from umbp.connector.identity.other_pools import OwnPool
from umbp.errors import ConfigError
from umbp.machine import limits

GIB = 1 << 30
MANIFEST = {
    "model": {"config": "a"},
    "weights": {"norm": "1"},
    "hash": {"seed": ""},
    "settings": {"model_config": {"max_model_len": 2048}},
}
SEEDED = {"hash": {"seed": "0"}}
OTHER_MODEL = {"model": {"config": "b"}, "weights": {"norm": "2"}}


@pytest.fixture
def start(host, caplog, monkeypatch):
    """Starts an engine whose pool takes no pages, on a host of 100 GiB. Returns its log."""
    monkeypatch.setattr(limits, "memory_limits", lambda: limits.MemoryLimits(100 * GIB, 90 * GIB))
    caplog.set_level(logging.INFO, "umbp")

    def run(changes=(), gib=4, *, is_old=False, **more):
        options = SharedOptions(capacity_bytes=gib * GIB, use_hugepages=False, **more)
        manifest = MANIFEST | dict(changes)
        address = options.address_for(digest(manifest))
        caplog.clear()
        pool = OwnPool(
            SharedPoolBackend.place_of(options, digest(manifest)),
            digest(manifest),
            hidden(manifest),
        )
        pool.check_memory()
        if pool.is_new:
            address.make_private()
            server = host.enter_context(contextlib.closing(socket.socket(socket.AF_UNIX)))
            server.bind(str(address.path))
            server.listen()
            options.own_settings().write(address)
        if not is_old:
            pool.announce()
        return "\n".join(f"{one.levelname} {one.getMessage()}" for one in caplog.records)

    return run


@pytest.mark.parametrize(
    ("changes", "options", "words"),
    [
        (SEEDED, {}, 'PYTHONHASHSEED ("0" here, "" there)'),
        (
            {"settings": {"model_config": {"max_model_len": 2304}}},
            {},
            "max_model_len (2304 here, 2048 there)",
        ),
        ({"weights": {"norm": "2"}}, {}, "differs in weights.norm"),
        ({}, {"disk_path": "/kv", "disk_capacity_bytes": GIB}, 'disk_path ("/kv" here, "" there)'),
        ({}, {"store_url": "file:///kv", "store_capacity_bytes": GIB}, 'store_url ("file:///kv"'),
    ],
)
def test_the_setting_that_differs_is_named(start, changes, options, words):
    assert start() == ""
    line = start(changes, **options)
    assert line.startswith("WARNING this engine has started a second pool on this host, of 4 GiB")
    assert words in line
    assert start(changes, **options) == start() == ""


def test_another_model_is_no_warning_and_hides_no_nearer_pool(start):
    start()
    assert start(OTHER_MODEL).startswith("INFO this engine has started a second pool")
    assert "differs in PYTHONHASHSEED" in start(OTHER_MODEL | SEEDED)


def test_the_pool_of_an_earlier_release_is_named_too(start):
    start(is_old=True)
    assert "has not said for which model and settings it is" in start(SEEDED)


def test_no_credential_reaches_the_log_or_the_file(host, start):
    start({"environment": {"SOME_TOKEN": "sesame-1"}})
    line = start({"environment": {"SOME_TOKEN": "sesame-2"}})
    assert "SOME_TOKEN" in line
    assert "sesame" not in line + "".join(
        map(type(host.folder).read_text, host.folder.glob("own/*.json"))
    )


def test_the_memory_of_the_running_pool_counts_unless_the_engine_joins_it(start):
    start(gib=60)
    assert start(gib=60) == ""
    with pytest.raises(ConfigError, match=r"leave 40 GiB: .* differs in PYTHONHASHSEED"):
        start(SEEDED, gib=60)
    assert "the pools of this host take 90 GiB of 100 GiB" in start(SEEDED, gib=30)
