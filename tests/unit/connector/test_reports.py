# SPDX-License-Identifier: Apache-2.0
"""What an engine writes into report_dir when it starts."""

import json
from pathlib import Path

import pytest

from umbp.connector.identity.namespace import digest, manifest
from umbp.connector.reporting.report_files import ReportFiles
from umbp.connector.setup import _lookup_log, _make_core, open_reports
from umbp.connector.start.config import ConnectorConfig
from umbp.errors import ConfigError
from umbp.explain.manifests import compare, read_manifest
from umbp.fsm import Core, CoreLimits, LookupAsked
from umbp.keys import KeySpace
from umbp.trace.replay import play

from .namespace_bench import engine
from .test_config import vllm_config

MANIFEST = manifest(*engine(), key_namespace="")
KEYS = KeySpace(digest(MANIFEST))


def test_the_manifest_is_written_for_a_person_to_compare(tmp_path: Path) -> None:
    directory = tmp_path / "reports"
    config = ConnectorConfig.from_vllm(vllm_config(report_dir=str(directory), dp_index=2))
    assert open_reports(config, KEYS, MANIFEST)
    name = f"{KEYS.namespace.hex()[:12]}-dp2.manifest.json"
    assert [path.name for path in directory.glob("[!.]*")] == [name]
    found = read_manifest(directory / name)
    assert found["manifest"] == json.loads(json.dumps(MANIFEST))
    assert found["namespace"] == KEYS.namespace.hex()
    assert all(row.is_equal for row in compare(found, found))


def test_nothing_is_written_unasked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert open_reports(ConnectorConfig.from_vllm(vllm_config()), KEYS, MANIFEST) is None
    assert list(tmp_path.iterdir()) == []


def test_a_directory_that_others_may_enter_stops_the_engine(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    config = ConnectorConfig.from_vllm(vllm_config(report_dir=str(tmp_path)))
    with pytest.raises(ConfigError, match="report directory"):
        open_reports(config, KEYS, MANIFEST)


def test_engines_write_files_of_their_own_and_a_restarted_one_replaces_its_own(
    tmp_path: Path,
) -> None:
    def start(engine_id: str) -> ReportFiles:
        config = vllm_config(report_dir=str(tmp_path), engine_id=engine_id)
        reports = open_reports(ConnectorConfig.from_vllm(config), KEYS, MANIFEST)
        assert reports is not None
        return reports

    first, second = start("a"), start("b")
    name = f"{KEYS.namespace.hex()[:12]}-dp0"
    assert first.path(".x") == tmp_path / f"{name}.x"
    assert second.path(".x") == tmp_path / f"{name}-2.x"
    found = [read_manifest(one.path(".manifest.json"))["instance"] for one in (first, second)]
    assert found[0] != found[1]
    del first
    assert start("c").path(".x") == tmp_path / f"{name}.x"


@pytest.mark.parametrize("name", ["explain_lookups", "trace_bytes"])
def test_reports_need_a_place_to_be_written_to(name: str) -> None:
    with pytest.raises(ConfigError, match=f"option {name} is 5, but option report_dir is not set"):
        ConnectorConfig.from_vllm(vllm_config(**{name: 5}))


def test_only_an_engine_that_traces_has_another_core(tmp_path: Path) -> None:
    limits = CoreLimits(hash_tokens=16)
    directory = str(tmp_path)
    plain = ConnectorConfig.from_vllm(vllm_config(report_dir=directory))
    reports = ReportFiles(tmp_path, "engine")
    assert type(_make_core(limits, 3, plain, reports, None)) is Core
    tracing = ConnectorConfig.from_vllm(vllm_config(report_dir=directory, trace_bytes=1 << 20))
    core = _make_core(limits, 3, tracing, reports, None)
    core.step(LookupAsked("a", None, 0, 64, 64), 1.0)
    reports.write.flush(30)
    (path,) = tmp_path.glob("[!.]*")
    assert path.name == "engine.trace.jsonl"
    (one,) = play(path.read_text().splitlines(), "trace")
    assert (one.difference, one.line["request_id"]) == ("", "a")


def test_only_an_engine_that_is_asked_has_a_log_of_lookups(tmp_path: Path) -> None:
    plain = ConnectorConfig.from_vllm(vllm_config(report_dir=str(tmp_path)))
    reports = ReportFiles(tmp_path, "engine")
    assert _lookup_log(plain, reports) is None
    asked = ConnectorConfig.from_vllm(vllm_config(report_dir=str(tmp_path), explain_lookups=1))
    assert _lookup_log(asked, reports) is not None
