# SPDX-License-Identifier: Apache-2.0
"""What is left of LMCache in a configuration leads to its replacement, and to the manual."""

import re
from pathlib import Path

import attrs
import pytest
from fake_host import FakeHost, healthy_host

from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.connector.migration.lmcache import REPLACEMENTS
from umbp.connector.start.config import read_options
from umbp.doctor.config_file import read_config_file
from umbp.doctor.plan import EXTRA, read_plan
from umbp.doctor.table import examine
from umbp.errors import ConfigError
from umbp.machine.finding import Level
from umbp.options import option

SECTION = "docs/migrate.md#from-lmcache"
MODULE = {"kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector"}


def connector(name, options):
    return {"kv_connector": name, "kv_role": "kv_both", EXTRA: options}


def several(*listed, **beside):
    whole = connector("MultiConnector", {"connectors": list(listed), **beside})
    return whole | {"kv_load_failure_policy": "recompute"}


UMBP = connector("UMBPConnector", {"total_capacity_bytes": "1GiB"})
LMCACHE = connector("LMCacheMPConnector", {"lmcache.mp.port": 6555}) | MODULE


@pytest.fixture
def complaints(tmp_path):
    def of(config, **variables):
        host = healthy_host(tmp_path / "root")
        host.environment.update(variables, VLLM_RPC_BASE_PATH=str(tmp_path))
        found = examine(host, read_plan(config))
        return [
            (one.level, f"{one.what}; {one.advice}")
            for one in found
            if one.level in (Level.WARN, Level.FAIL)
        ]

    return of


@pytest.mark.parametrize("backend", ["memory", "shared"])
@pytest.mark.parametrize(
    ("name", "fix"),
    [
        ("lmcache.mp.host", 'run umbp serve shared, and set "backend": "shared" and address'),
        ("lmcache.mp.autostart.server_args", 'set "backend": "shared" and capacity_bytes'),
        ("lmcache.mp.save_decode_cache", "set save_decode_cache"),
        ("lmcache.mp.lazy_offload", "set lazy_offload"),
        ("lmcache.mp.lazy_offload_policy", "set nothing"),
        ("lmcache.max_local_cpu_size", "set total_capacity_bytes to that many GiB times"),
        ("max_local_cpu_size", "set total_capacity_bytes to that many GiB times"),
        ("max_local_disk_size", "set disk_capacity_bytes"),
        ("local_disk", "set disk_path"),
        ("chunk_size", "set nothing"),
        ("remote_url", "set store_url to a shared folder or an S3 bucket"),
        ("enable_p2p", "use sticky routing"),
        ("pd_role", "run NixlConnector"),
    ],
)
def test_an_option_is_refused_with_its_replacement_and_without_its_value(backend, name, fix):
    with pytest.raises(ConfigError) as refusal:
        read_options({"backend": backend, name: "redis://user:secret@store"})
    line = str(refusal.value)
    assert f"for '{name}', {fix}" in line
    assert line.endswith(SECTION)
    assert "secret" not in line


def test_the_doctor_names_all_options_of_lmcaches_own_file_at_once(complaints, tmp_path):
    file = tmp_path / "lmcache.yaml"
    file.write_text("chunk_size: 256\nlocal_cpu: true\nlocal_disk: /kv\nsave_decode_cache: true\n")
    (line,) = [one for level, one in complaints(read_config_file(str(file))) if level is Level.FAIL]
    assert "for 'chunk_size' and 'local_cpu', set nothing; for 'local_disk', set disk_path" in line
    assert "save_decode_cache" not in line


def test_a_backend_keeps_an_option_that_has_a_name_of_lmcache():
    fields = {"chunk_size": option(0, help="Its own.")}
    kind = attrs.make_class("Options", fields, bases=(MemoryOptions,), frozen=True)
    kind.__annotations__ = {"chunk_size": int}
    backend = type("Other", (MemoryBackend,), {"options_type": kind})
    assert read_options({"backend": "other", "chunk_size": 8}, lambda _: backend)[2].chunk_size == 8


@pytest.mark.parametrize("config", [LMCACHE, several(connector("NixlConnector", None), LMCACHE)])
def test_the_doctor_gives_the_steps_for_a_configuration_of_lmcache(config):
    steps = f"remove kv_connector_module_path; for 'lmcache.mp.port', run umbp serve .*{SECTION}$"
    with pytest.raises(ConfigError, match=f"in place of LMCacheMPConnector, .*; {steps}"):
        read_plan(config)


def test_the_doctor_knows_the_flags_that_start_lmcache(tmp_path):
    file = tmp_path / "vllm.yaml"
    file.write_text("model: a\nkv_offloading_backend: lmcache\nkv_offloading_size: 4\n")
    with pytest.raises(ConfigError, match=SECTION):
        read_config_file(str(file))


@pytest.mark.parametrize("is_installed", [False, True])
def test_the_doctor_finds_the_module_of_lmcache(complaints, monkeypatch, is_installed):
    monkeypatch.setattr(FakeHost, "has_module", lambda _, name: is_installed)
    ((found, line),) = [one for one in complaints(UMBP | MODULE) if "module_path" in one[1]]
    assert (found, line.endswith(f"remove it; see {SECTION}")) == (Level.FAIL, True)


def test_only_variables_that_configure_lmcache_get_a_warning(complaints):
    assert complaints(UMBP, LMCACHE_LOG_LEVEL="INFO", CHUNK_SIZE="1") == []
    ((level, line),) = complaints(UMBP, LMCACHE_CONFIG_FILE="a", LMCACHE_REMOTE_URL="secret")
    assert level is Level.WARN
    assert "LMCACHE_CONFIG_FILE and LMCACHE_REMOTE_URL" in line
    assert "secret" not in line


@pytest.mark.parametrize(
    "config",
    [
        several(UMBP, LMCACHE),
        several(connector("LMCacheConnectorV1", {}), UMBP, **{"lmcache.chunk_size": 256}),
        several(UMBP, several(LMCACHE)),
    ],
)
def test_lmcache_beside_umbp_gets_no_warning(complaints, config):
    assert complaints(config, LMCACHE_CONFIG_FILE="a") == []


def test_the_manual_has_every_option_that_has_a_replacement():
    page = (Path(__file__).parents[3] / "docs/migrate.md").read_text(encoding="utf-8")
    section = page.partition("\n## From LMCache\n")[2]
    shown = {name.removeprefix("lmcache.") for name in re.findall("`([^`]+)`", section)}
    names = [
        name for key, fix in REPLACEMENTS.items() if fix != "set nothing" for name in key.split()
    ]
    assert [name for name in names if name not in shown] == []
