# SPDX-License-Identifier: Apache-2.0
"""umbp doctor from the command line: what it prints, its status, and a run on the real machine."""

import importlib.util
import io
import json
import sys
from pathlib import Path
from typing import Any

import pytest
import vllm
from cli_calls import usage_error
from fake_host import FakeHost, healthy_host

from umbp.cli.main import main
from umbp.connector.vllm_compat import why_unsupported
from umbp.doctor import host as host_module
from umbp.doctor.plan import EXTRA


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHost:
    found = healthy_host(tmp_path / "root")
    found.environment["VLLM_RPC_BASE_PATH"] = str(tmp_path)
    monkeypatch.setattr(host_module, "Host", lambda: found)
    return found


def test_a_healthy_machine_has_status_0(host: FakeHost, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--tensor-parallel-size", "2"]) == 0
    *lines, summary = capsys.readouterr().out.splitlines()
    assert lines[0].split() == ["ok", "Python", "3.11"]
    assert summary.split(", ")[1:3] == ["0 warn", "0 fail"]


def test_warnings_have_status_0_and_failures_1(
    host: FakeHost, capsys: pytest.CaptureFixture[str]
) -> None:
    host.python = (3, 15)
    assert main(["doctor"]) == 0
    first, advice, *_ = capsys.readouterr().out.splitlines()
    assert first.startswith("warn  Python")
    assert advice.strip().startswith("-> use Python 3.10 to 3.14")
    host.python = (3, 9)
    assert main(["doctor"]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("fail  Python")
    assert lines[1].strip() == "-> use Python 3.10 or later"


def test_a_configuration_may_come_from_a_file(
    host: FakeHost, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "config.json"
    file.write_text('{"bakend": "memory"}')
    for given in (f"@{file}", str(file)):
        assert main(["doctor", "--json", "--config", given]) == 1
        report = json.loads(capsys.readouterr().out)
    (failure,) = [one for one in report["findings"] if one["level"] == "fail"]
    assert failure["what"] == (
        "kv_connector_extra_config has no option 'bakend'; did you mean backend?"
    )


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--config", "{"], "--config is not valid JSON"),
        (["--config", "@/not/there"], "--config @/not/there cannot be read (No such file"),
        (["--config", '{"kv_connector": "Other"}'], "kv_connector is 'Other'"),
        (["--tensor-parallel-size", "0"], "Input should be greater than or equal to 1"),
        (["--prefix-caching-hash-algo", "md5"], "'md5' is not one of"),
    ],
)
def test_wrong_arguments_are_one_line(
    capsys: pytest.CaptureFixture[str], arguments: list[str], expected: str
) -> None:
    assert expected in usage_error(capsys, "doctor", *arguments)


def test_a_file_that_is_no_text_is_one_line(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "config"
    file.write_bytes(b"\x89PNG")
    assert "cannot be read (not a text file in UTF-8)" in usage_error(
        capsys, "doctor", "--config", f"@{file}"
    )


def test_a_file_without_an_object_is_one_line(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "config"
    file.write_text("[]")
    line = usage_error(capsys, "doctor", "--config", str(file))
    assert "is a JSON list, expected an object" in line


OPTIONS = '{"total_capacity_bytes": "2Gi", "key_namespace": "é"}'
WHOLE = f'{{"kv_connector": "UMBPConnector", "kv_role": "kv_both", "{EXTRA}": {OPTIONS}}}'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "encoding", "level"),
    [
        (WHOLE, "utf-8", "ok"),
        (WHOLE, "utf-8-sig", "warn"),
        (WHOLE, "utf-16", "warn"),
        (f"# Production\r\nkv-transfer-config: {WHOLE}", "utf-8-sig", "ok"),
        (f"kv_transfer_config: '{WHOLE}'", "utf-8", "ok"),
        (f"data-parallel-size: 2\nkv-transfer-config: {WHOLE.replace('2Gi', '1G')}", "utf-8", "ok"),
        (
            "tensor_parallel_size: 2\n"
            "kv-transfer-config.kv_connector: UMBPConnector\n"
            "kv-transfer-config.kv_role: kv_both\n"
            f"kv-transfer-config.{EXTRA}.capacity_bytes: 1G",
            "utf-8",
            "ok",
        ),
    ],
)
def test_a_file_is_read_as_people_save_it(host, tmp_path, capsys, text, encoding, level):
    (tmp_path / "config").write_text(text, encoding)
    assert main(["doctor", "--json", "--config", str(tmp_path / "config")]) == 0
    found = {one["subject"]: one for one in json.loads(capsys.readouterr().out)["findings"]}
    assert found["host memory"]["what"].startswith("pools take 2 GiB")
    assert found["configuration"]["level"] == level


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("// Production\n{}", "vLLM takes no comments"),
        ("a: 1\n\tb: 2", "not valid YAML: line 2"),
        ("model: a", "vLLM would run without umbp"),
        ("kv-transfer-config:\nkv_role: kv_both", "indent its keys"),
        ("apiVersion: v1\n---\napiVersion: v1", "pass only the value of --kv-transfer-config"),
        ("servingEngineSpec:\n  modelSpec: []", "pass only the value"),
        ("vllm:\n  args: [--kv-transfer-config, '{}']", "pass only the value"),
        ("", "has no settings"),
    ],
)
def test_a_file_that_vllm_cannot_use_gets_advice_for_a_file(tmp_path, capsys, text, expected):
    (tmp_path / "config").write_text(text)
    assert expected in usage_error(capsys, "doctor", "--config", str(tmp_path / "config"))


def test_an_ascii_terminal_gets_every_finding(host, monkeypatch):
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "ascii"))
    assert main(["doctor", "--config", WHOLE]) == 0
    assert rb"key_namespace='\xe9'" in output.getvalue()


def test_checks_that_do_not_apply_are_hidden(
    host: FakeHost, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["doctor"]) == 0
    out = capsys.readouterr().out
    assert "RDMA" not in out
    assert out.endswith(" skip (not run; --all says why)\n")
    assert main(["doctor", "--all"]) == 0
    assert "skip  RDMA" in capsys.readouterr().out


def test_a_terminal_gets_short_lines_and_colours(
    host: FakeHost, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.delenv("NO_COLOR", raising=False)
    host.python = (3, 9)
    assert main(["doctor", "--tensor-parallel-size", "4"]) == 1
    text = capsys.readouterr().out
    assert "\x1b[31mfail\x1b[0m  Python" in text
    monkeypatch.setenv("NO_COLOR", "1")
    assert main(["doctor"]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("fail  Python")
    assert max(map(len, lines)) <= 60


@pytest.mark.slow
def test_the_real_machine_is_fit_for_these_tests(capsys: pytest.CaptureFixture[str]) -> None:
    """Runs everything for real; with MORI where there is one, on its stand-in for ROCm."""
    # The folder tests/unit/backends/mori may be found, too, as a package without an origin.
    has_mori = getattr(importlib.util.find_spec("mori"), "origin", None) is not None
    options = {
        "backend": "embedded" if has_mori else "memory",
        "total_capacity_bytes": 64 << 20,
    }
    config = {
        "kv_connector": "UMBPConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": options,
    }
    assert main(["doctor", "--json", "--config", json.dumps(config)]) == 0
    found: dict[str, Any] = {
        one["subject"]: one for one in json.loads(capsys.readouterr().out)["findings"]
    }
    assert found["backend"]["level"] == "ok"
    # `make next` runs this on releases that umbp does not know.
    assert found["vLLM"]["level"] == ("warn" if why_unsupported(vllm.__version__) else "ok")
    if has_mori:
        assert found["backend"]["what"] == "embedded, MORI 1.2.4"
        assert found["HIP runtime"]["level"] == "warn"
