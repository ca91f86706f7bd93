# SPDX-License-Identifier: Apache-2.0
"""The flow of the demo over a made-up engine: exit status, the one line, and what is left behind.

The real engine is in ``tests/e2e/test_demo.py``.
"""

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import pytest

from umbp.check.text import ACCESS_CODE
from umbp.cli.main import main
from umbp.demo import chat_model, engine
from umbp.demo import models as demo_models
from umbp.demo.engine import RequestRecord
from umbp.errors import ConfigError

ANSWER = (7, 3, 0, 5)
BLOCK = 32


@attrs.define
class FakeEngine:
    """An engine that answers at once, with faults to order."""

    model: str
    options: Mapping[str, Any]
    faults: frozenset[str] = frozenset()
    local: bool = False
    runs: int = 0
    max_tokens: int = 0
    closed: bool = False
    has_reset: bool = False
    counts: dict[str, int] = attrs.field(factory=lambda: {"bytes_stored": 0, "bytes_loaded": 0})

    def encode_chat(self, messages: Sequence[Mapping[str, str]]) -> list[int]:
        return [len(word) for word in messages[0]["content"].split()]

    def answer(self, prompt: Sequence[int], max_tokens: int) -> RequestRecord:
        os.write(1, b"noise of vLLM\n")
        if "crash" in self.faults:
            raise RuntimeError("out of luck\nand more")
        self.runs += 1
        self.max_tokens = max_tokens
        hit = (len(prompt) - 1) // BLOCK * BLOCK if self.runs > 2 else 0
        external = 0
        if not self.local:
            external, hit = hit, 0
            self.counts["bytes_loaded"] += external * 100
        if "short" in self.faults and external:
            external -= BLOCK
        if "warm" in self.faults and self.runs == 2:
            hit = BLOCK
        ids = ANSWER[:-1] if f"answer{self.runs}" in self.faults else ANSWER
        self.counts["bytes_stored"] += 100 * len(prompt) if self.runs <= 2 else 0
        self.local = True
        return RequestRecord(len(prompt), hit, external, 0.05, ids, f"It is {ACCESS_CODE}.")

    def settle(self, timeout_s: float) -> bool:
        return "busy" not in self.faults

    def drop_prefix_cache(self, *, reset_connector: bool = False) -> bool:
        self.has_reset |= reset_connector
        if "kept" not in self.faults:
            self.local = False
        return "pinned" not in self.faults

    def counters(self) -> dict[str, int]:
        return dict(self.counts)

    def close(self) -> None:
        self.closed = True


@attrs.define
class Stage:
    """A folder with a model, a cache folder, and the engine that the demo will start."""

    model: Path
    cache: Path
    faults: set[str]
    engines: list[FakeEngine]

    def run(self, *arguments: str) -> int:
        return main(["demo", "--model", str(self.model), "--prompt-tokens", "500", *arguments])

    @property
    def logs(self) -> list[Path]:
        return list(self.cache.glob("umbp/*.log"))


@pytest.fixture
def stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stage:
    model = tmp_path / "model"
    model.mkdir()
    made = Stage(model, tmp_path / "cache", set(), [])

    def start(model: str, options: Mapping[str, Any]) -> FakeEngine:
        if "config" in made.faults:
            raise RuntimeError("engine failed to start") from ConfigError("option x is 1; say 2")
        made.engines.append(FakeEngine(model, options, frozenset(made.faults)))
        return made.engines[-1]

    monkeypatch.setenv("XDG_CACHE_HOME", str(made.cache))
    monkeypatch.setattr(engine, "DemoEngine", start)
    monkeypatch.setattr(engine, "check_installed", lambda: None)
    return made


def test_all_promises_kept(stage: Stage, capfd: pytest.CaptureFixture[str]) -> None:
    assert stage.run() == 0
    output, error = capfd.readouterr()
    assert error == ""
    assert "noise of vLLM" not in output
    (row,) = [line.split() for line in output.splitlines() if line.startswith("restored")]
    assert row[-2:] == ["memory", "yes"]
    assert max(len(line) for line in output.splitlines()) <= 80
    assert "KiB stored" in output
    assert "KiB loaded" in output
    assert int(row[3]) > 0
    assert f"It is {ACCESS_CODE}." in output
    assert stage.logs == []
    assert stage.engines[0].closed


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ("short", "tokens, and the GPU prefix cache had"),
        ("warm", "the cold run reused 32 tokens"),
        ("kept", "the GPU prefix cache still had"),
        ("pinned", "vLLM did not empty its prefix cache"),
        ("busy", "stores did not end within"),
        ("answer3", "the runs 'GPU prefix hit' and 'cold' gave different answers"),
        ("answer4", "the runs 'restored' and 'cold' gave different answers"),
    ],
)
def test_broken_promise_is_status_1_and_one_line(
    stage: Stage, capfd: pytest.CaptureFixture[str], fault: str, expected: str
) -> None:
    stage.faults.add(fault)
    assert stage.run() == 1
    error = capfd.readouterr().err
    assert error.count("\n") == 1
    assert expected in error
    assert str(stage.logs[0]) in error
    assert stage.engines[0].closed


def test_crash_shows_the_end_of_the_log(stage: Stage, capfd: pytest.CaptureFixture[str]) -> None:
    stage.faults.add("crash")
    assert stage.run() == 1
    output, error = capfd.readouterr()
    assert "RuntimeError: out of luck" in output
    assert "noise of vLLM" in stage.logs[0].read_text()
    assert error.startswith("umbp demo: RuntimeError: out of luck (log: ")
    assert error.count("\n") == 1


def test_configuration_error_inside_the_engine_is_its_own_line(
    stage: Stage, capfd: pytest.CaptureFixture[str]
) -> None:
    stage.faults.add("config")
    assert stage.run() == 2
    assert capfd.readouterr().err == "umbp demo: option x is 1; say 2\n"
    assert stage.logs == []


def test_too_short_a_prompt_is_a_configuration_error(
    stage: Stage, capfd: pytest.CaptureFixture[str]
) -> None:
    assert stage.run("--prompt-tokens", "10") == 2
    error = capfd.readouterr().err
    assert "--prompt-tokens 10 is too few: the shortest prompt has" in error
    assert error.count("\n") == 1


def test_options_reach_the_connector(stage: Stage) -> None:
    arguments = ["--option", "lookup_timeout_ms=7", "--option", "key_namespace=n"]
    assert stage.run(*arguments) == 0
    options = stage.engines[0].options
    assert options["backend"] == "memory"
    assert options["lookup_timeout_ms"] == 7
    assert options["key_namespace"] == "n"
    assert options["total_capacity_bytes"] == 1 << 30


def test_a_store_is_reset_first_and_must_serve_a_new_engine(stage, tmp_path, capfd):
    options = [f"--option=store_url={tmp_path}", "--option=store_capacity_bytes=1GiB"]
    assert stage.run(*options) == 1  # A made-up engine finds nothing of the one before it.
    assert "the new engine restored 0 tokens from the store" in capfd.readouterr().err
    assert [one.has_reset for one in stage.engines] == [True, False]
    assert stage.engines[1].options["disk_restore"] == "always"


@pytest.mark.parametrize("name", ["total_capacity_bytes", "capacity_bytes"])
def test_capacity_of_the_user_is_the_only_one(stage: Stage, name: str) -> None:
    assert stage.run("--option", f"{name}=123456789") == 0
    given = {key: value for key, value in stage.engines[0].options.items() if "capacity" in key}
    assert given == {name: 123456789}


def test_json_says_what_the_table_says(stage: Stage, tmp_path: Path) -> None:
    file = tmp_path / "outcome.json"
    assert stage.run("--json", str(file)) == 0
    outcome = json.loads(file.read_text())
    assert outcome["failed_condition"] is None
    assert [run["name"] for run in outcome["runs"]] == ["cold", "GPU prefix hit", "restored"]
    assert [run["hit_source"] for run in outcome["runs"]] == ["none", "GPU cache", "memory"]
    assert all(run["answer_identical"] for run in outcome["runs"])
    assert (outcome["model"], outcome["backend"]) == (str(stage.model), "memory")
    restored = outcome["runs"][2]
    assert restored["external_token_count"] == outcome["runs"][1]["local_token_count"] > 0
    assert restored["loaded_bytes"] > 0
    assert outcome["counters"]["bytes_loaded"] == restored["loaded_bytes"]


def test_output_is_given_back(stage: Stage, capfd: pytest.CaptureFixture[str]) -> None:
    assert stage.run() == 0
    capfd.readouterr()
    os.write(1, b"after\n")
    os.write(2, b"after\n")
    assert capfd.readouterr() == ("after\n", "after\n")


def test_unwritable_cache_is_one_line(
    stage: Stage, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    stage.cache.write_text("a file")
    assert stage.run() == 2
    assert "set XDG_CACHE_HOME" in capfd.readouterr().err


def test_the_log_is_kept_and_the_answer_is_limited_on_request(stage, capfd):
    assert stage.run("--keep-logs", "--max-tokens", "5") == 0
    (log,) = stage.logs
    assert "noise of vLLM" in log.read_text()
    assert capfd.readouterr().out.endswith(f"log of the engine: {log}\n")
    assert stage.engines[0].max_tokens == 5


def test_the_chat_model_is_fetched_once_into_the_users_folder(stage, tmp_path, monkeypatch):
    (stage.model / "config.json").write_text("{}")
    hub = {chat_model.MODEL: stage.model}
    monkeypatch.setattr(demo_models, "fetch_model", lambda name, _: hub.pop(name))
    folder = tmp_path / "new" / "folder"
    for _ in range(2):
        assert stage.run("--model", "chat", "--model-dir", str(folder)) == 0
        assert stage.engines[-1].model == str(folder)
    assert os.listdir(folder) == ["config.json"]


def test_a_folder_with_other_files_is_left_alone(stage, capfd):
    (stage.model / "notes.txt").write_text("mine")
    assert stage.run("--model", "hybrid", "--model-dir", str(stage.model)) == 2
    assert "holds no model and is not empty" in capfd.readouterr().err
    assert os.listdir(stage.model) == ["notes.txt"]
