# SPDX-License-Identifier: Apache-2.0
"""Unknown settings separate engines, credentials do not, and umbp shows the values of neither."""

import dataclasses
import itertools
import json
import os
import shutil

import pytest
import vllm.envs
from old_releases import RELEASES
from vllm.config import CacheConfig, KVTransferConfig

from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.cli.main import main
from umbp.connector.identity import engine, settings
from umbp.connector.identity.earlier import as_of_0_14
from umbp.connector.identity.engine import identify_worker
from umbp.connector.identity.fields import differences, leaves
from umbp.connector.identity.hiding import has_tag, hidden
from umbp.connector.identity.namespace import digest
from umbp.connector.identity.stored import Survey
from umbp.connector.start.config import ConnectorConfig
from umbp.connector.vllm_compat import release_text
from umbp.explain.manifests import compare

from .test_identity import configure
from .test_identity import model as model

PRIVATE = json.loads((RELEASES / "0.7.1/memory.manifest.json").read_text())["manifest"]
OLD = json.loads((RELEASES / "0.7.1/disk.manifest.json").read_text())
PLUGIN = {"api_key": "hush", "pin": 987654321, "backend": "db://u:hush@h", "of": {"hush": ["a"]}}

NAMESPACES = {
    "0.31": ["89b6d4ca836f", "1a1365792b41"],
    "0.32": ["d39132e7effd", "34302d9d8345"],
    "0.33": ["268f0633e0ee", "3f6c70c04e76"],
    "0.34": ["f04ff37700aa", "385db76dfb1d"],
    "0.35": ["c11b04540704", "2ab2b869cfe9"],
}
"""What umbp 0.7.1 gives in ``test_an_engine_knows_its_earlier_namespace``. Never change these."""


def identify(vllm_config, **options):
    vllm_config.kv_transfer_config = KVTransferConfig(kv_connector_extra_config=options)
    return identify_worker(ConnectorConfig.from_vllm(vllm_config), PRIVATE, vllm_config, None)


def of_a_later_release(config, monkeypatch, name, value):
    """Returns the engine's identity with a new field, and with a new variable as well."""
    later = dataclasses.make_dataclass("Later", [(name, str, value)], bases=(CacheConfig,))
    config.cache_config.__class__ = later
    with_field = identify(config)
    monkeypatch.setitem(vllm.envs.environment_variables, name.upper(), str)
    monkeypatch.setenv(name.upper(), value)
    return with_field, identify(config)


@pytest.mark.oldest
@pytest.mark.skipif(release_text() not in NAMESPACES, reason="0.7.1 has refused this vLLM")
def test_an_engine_knows_its_earlier_namespace(model, monkeypatch):
    configs = [configure(model, additional_config=one) for one in ({}, PLUGIN)]
    for one in configs:  # vLLM changes this on some processors.
        one.cache_config.mamba_ssm_cache_dtype = "auto"
    for name in os.environ.keys() & vllm.envs.environment_variables.keys():
        monkeypatch.delenv(name)
    monkeypatch.setenv("VLLM_FLOAT32_MATMUL_PRECISION", "high")
    monkeypatch.setattr(settings, "hardware", dict)

    manifests = []
    monkeypatch.setattr(
        engine, "survey_disk", lambda _, one, *__: manifests.append(one) or Survey()
    )
    for one in configs:
        identify(one)
    assert [digest(as_of_0_14(one)).hex()[:12] for one in manifests] == NAMESPACES[release_text()]


@pytest.mark.parametrize(
    "name", ["gcs_api_key", "hub_access_token", "db_password", "client_secret", "credentials_file"]
)
def test_a_credential_of_a_later_release_does_not_count(model, monkeypatch, name):
    config = configure(model)
    before = identify(config)
    for after in of_a_later_release(config, monkeypatch, name, "hush"):
        assert (after.keyspace, after.manifest) == (before.keyspace, before.manifest)


@pytest.mark.parametrize("name", ["token", "scale_per_token", "rotation_key", "secret", "url"])
def test_any_other_new_setting_counts_but_is_not_shown(model, monkeypatch, name):
    config = configure(model)
    found = [identify(config), *of_a_later_release(config, monkeypatch, name, "hush")]
    found += of_a_later_release(config, monkeypatch, name, "hush again")
    assert len({one.keyspace.namespace for one in found}) == len(found)
    assert "hush" not in repr(found)
    assert set(differences(found[2].manifest, found[4].manifest)) == {
        f"settings.cache_config.{name}",
        f"environment.{name.upper()}",
    }


def test_the_settings_of_a_plugin_count_but_are_not_shown(model):
    changes = [{}, {"api_key": "hush again"}, {"of": {"hush": ["b"]}}]
    found = [identify(configure(model, additional_config=PLUGIN | one)) for one in changes]
    assert len({one.keyspace.namespace for one in found}) == len(found)
    assert not any(word in repr(found) for word in ("hush", "987654321"))


def test_a_plain_engine_shows_all_its_settings(model):
    shown = identify(configure(model)).manifest["settings"]
    paths = [path for path, text in leaves(shown) if has_tag(text)]
    assert not paths, f"vLLM has added settings that identity/known.py does not show: {paths}"


@pytest.mark.parametrize(
    ("path", "is_named"),
    [
        ("1.environment.VLLM_LATER", True),
        ("1.settings.cache_config.later", True),
        ("1.settings.additional_config.backend", True),
        ("1.settings.additional_config.of.hush", False),
    ],
)
def test_the_value_of_another_rank_is_not_shown(path, is_named):
    shown = hidden({"other_ranks": {path: '"hush"'}})
    assert "hush" not in repr(shown)
    assert (path in shown["other_ranks"]) == is_named
    assert hidden(shown) == shown


def with_plugin(report, **plugin):
    manifest = report["manifest"]
    changed = manifest | {"settings": manifest["settings"] | {"additional_config": plugin}}
    return report | {"manifest": changed}


def test_explain_compares_the_values_of_an_old_manifest_without_showing_them(tmp_path, capsys):
    old, rotated = with_plugin(OLD, **PLUGIN), with_plugin(OLD, **PLUGIN | {"api_key": "hush 2"})
    new = old | {"manifest": hidden(old["manifest"])}
    for name, report in {"old": old, "rotated": rotated, "new": new}.items():
        (tmp_path / name).write_text(json.dumps(report))
    for first, second, status in (("old", "new", 0), ("old", "rotated", 1), ("new", "rotated", 1)):
        files = [str(tmp_path / first), str(tmp_path / second)]
        assert main(["explain", "--all", "--json", *files]) == status
        printed = capsys.readouterr().out
        assert "hush" not in printed
        differing = [row["path"] for row in json.loads(printed) if not row["is_equal"]]
        assert differing == ["settings.additional_config.api_key"] * status


def test_explain_is_not_fooled_by_equal_tags():
    seen = {}
    for pin in itertools.count():
        tag = repr(hidden({"environment": {"PIN": pin}}))
        if seen.setdefault(tag, pin) != pin:
            break
    first, second = (
        {"namespace": str(one), "manifest": {"environment": {"PIN": one}}}
        for one in (seen[tag], pin)
    )
    assert [row.path for row in compare(first, second) if not row.is_equal] == ["namespace"]


def test_another_engine_takes_the_values_out_of_a_disk_of_0_7_1(model, tmp_path):
    disk = tmp_path / "disk"
    shutil.unpack_archive(RELEASES / "0.7.1/engine_disk.zip", disk)
    options = {"disk_path": str(disk), "disk_capacity_bytes": 1 << 30}
    (before,) = MemoryBackend.list_kv_on_disk(MemoryOptions(**options), 0)
    assert hidden(before.manifest) != before.manifest
    config = configure(model, additional_config=PLUGIN)
    config.model_config.model_weights = "https://user:hush@host/model?sig=hush"
    assert "can use none" in identify(config, key_namespace="a", **options).summary
    (after,) = MemoryBackend.list_kv_on_disk(MemoryOptions(**options), 0)
    assert after.manifest == hidden(before.manifest)
    assert (after.model, after.size_bytes) == (before.model, before.size_bytes)
    assert not any(b"hush" in one.read_bytes() for one in disk.rglob("*.json"))
