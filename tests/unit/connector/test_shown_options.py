# SPDX-License-Identifier: Apache-2.0
"""umbp prints the values of its own options only. Any other may be a credential."""

import json
import logging
import traceback

import attrs
import pytest
import yaml
from old_releases import install_backend

from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.cli.main import main
from umbp.connector import plugin
from umbp.connector.start.config import read_options
from umbp.connector.start.ranks import compare_ranks
from umbp.doctor.host import Host, Probed
from umbp.errors import ConfigError
from umbp.options import option

from .namespace_bench import ns

EXTRA = "kv_connector_extra_config"
LOCKED = {"backend": "locked", "password": "hush"}
OTHER = {"kv_connector": "Other", "kv_role": "kv_both", EXTRA: {"key": "hush"}}


@attrs.frozen
class LockedOptions(MemoryOptions):
    password: str = option("", help="Opens the pool.")


class LockedBackend(MemoryBackend):
    options_type = LockedOptions


@pytest.fixture(autouse=True)
def locked_backend(tmp_path, monkeypatch):
    install_backend(tmp_path, "locked", f"{__name__}:LockedBackend")
    monkeypatch.syspath_prepend(tmp_path)


def ours(options):
    return {"kv_connector": "UMBPConnector", "kv_role": "kv_both", EXTRA: options}


def several(*connectors):
    return ours({"connectors": list(connectors)}) | {"kv_connector": "MultiConnector"}


@pytest.mark.parametrize("options", [LOCKED, {"pasword": "hush"}], ids=["declared", "unknown"])
def test_the_line_with_umbps_own_names_has_no_other_value(options, caplog, monkeypatch):
    monkeypatch.setattr(plugin, "log_with_vllm", lambda: None)
    transfer = ns(kv_connector_extra_config=options | {"cpu_bytes_to_use": 1234})
    with caplog.at_level(logging.INFO, "umbp"):
        plugin._log_own_names(ns(kv_transfer_config=transfer, parallel_config=ns(world_size=1)))
    assert '"total_capacity_bytes": 1234' in caplog.text
    assert "hush" not in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        LOCKED | {"password": ["hush"]},
        {"timeout_ms": "hush"},
        {"total_capacity_bytes": {"key": "hush"}},
        {"eviction_policy": "hush"},
        {"cpu_bytes_to_use": "hush"},
        {"backend": {"password": "hush"}},
        {"backend": "redis://user:hush@host"},
        {"backend": "shared", "address": "redis://user:hush@host"},
        {"backend": "standalone", "address": "tcp://user:hush@host:1"},
        {"backend": "standalone", "endpoint": "tcp://user:hush@host:1"},
        {"backend": "distributed", "trust_network": True, "master_address": "hush@host:1"},
    ],
    ids=str,
)
def test_an_error_names_the_option_and_not_its_value(options):
    with pytest.raises(ConfigError, match=r"option \w+ is") as refused:
        read_options(options)
    assert "hush" not in "".join(traceback.format_exception(refused.value, limit=0))


def test_ranks_that_differ_do_not_show_a_backends_own_options():
    disk = {"disk_path": "/kv", "disk_capacity_bytes": "1GiB", "password": "hush too"}
    with pytest.raises(ConfigError, match=r"disk_path '/kv', password 'hidden'") as refused:
        compare_ranks([ours(LOCKED), ours(LOCKED | disk)])
    assert "hush" not in str(refused.value)


@pytest.mark.parametrize(
    ("config", "words"),
    [
        (ours(LOCKED | {"capacity_bytes": "1GiB"}), "capacity_bytes='1GiB', password='hidden'"),
        (ours(LOCKED | {"block_size": 64}), "write the options as"),
        (ours({"pasword": "hush"}), "has no option 'pasword'"),
        (ours(json.dumps(LOCKED)), "expected an object"),
        (ours([LOCKED]), "is a list, expected an object"),
        (several(ours({}), OTHER), "UMBPConnector"),
        (several(ours({}), json.dumps(OTHER[EXTRA])), "connectors lists text"),
        (several(ours({}), OTHER | {EXTRA: ["hush"]}), "is a list, and vLLM expects"),
        (f"'{json.dumps(LOCKED)}'", "cannot be read"),
        (yaml.safe_dump({"kv-transfer-config": [LOCKED]}), "is a list, expected an object"),
    ],
)
def test_the_doctor_shows_no_such_value(config, words, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(Host, "probe", lambda *_, **__: Probed({}, "not in this test"))
    given = config if isinstance(config, str) else json.dumps(config)
    if "\n" in given:
        (tmp_path / "vllm.yaml").write_text(given)
        given = str(tmp_path / "vllm.yaml")
    main(["doctor", "--json", "--config", given])
    printed = "".join(capsys.readouterr())
    assert words in printed
    assert "hush" not in printed
