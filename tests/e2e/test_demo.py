# SPDX-License-Identifier: Apache-2.0
"""``umbp demo`` as a user runs it, on the real engine and the real model."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("vllm")

pytestmark = [pytest.mark.network, pytest.mark.xslow, pytest.mark.e2e]


def run_demo(tmp_path: Path, *arguments: str) -> tuple[subprocess.CompletedProcess[str], Any]:
    """Runs the command; returns how it ended and what it wrote as JSON."""
    outcome = tmp_path / "outcome.json"
    command = [sys.executable, "-m", "umbp.cli.main", "demo", "--prompt-tokens", "700"]
    done = subprocess.run(
        [*command, "--json", str(outcome), *arguments],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
        timeout=500,
    )
    return done, json.loads(outcome.read_text()) if outcome.exists() else None


@pytest.mark.parametrize(
    "backend",
    [
        pytest.param("memory", marks=pytest.mark.shared),
        pytest.param("embedded", marks=pytest.mark.mori),
    ],
)
def test_demo_restores_what_the_prefix_cache_had(
    tmp_path: Path, backend: str, request: pytest.FixtureRequest
) -> None:
    if backend == "embedded":
        request.getfixturevalue("needs_mori")
    disk = ("--disk", str(tmp_path / "disk")) if backend == "memory" else ()
    done, outcome = run_demo(tmp_path, "--backend", backend, *disk)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    cold, gpu_hit, restored = outcome["runs"]
    prompt_tokens = cold["prompt_token_count"]
    assert 600 < prompt_tokens <= 700
    assert gpu_hit["local_token_count"] == (prompt_tokens - 1) // 32 * 32
    assert restored["external_token_count"] == gpu_hit["local_token_count"]
    assert restored["local_token_count"] == 0
    assert cold["stored_bytes"] >= restored["loaded_bytes"] > 0
    assert outcome["counters"]["tokens_restored"] == restored["external_token_count"]
    answers = {tuple(run["answer_token_ids"]) for run in outcome["runs"]}
    assert len(answers) == 1
    assert "7305" in restored["answer_text"]
    assert ("restored the prompt from disk, with the same answer" in done.stdout) == bool(disk)


@pytest.mark.shared
def test_demo_fails_when_nothing_is_restored(tmp_path: Path) -> None:
    """With lookups off, umbp stores and never restores; the demo must notice."""
    done, outcome = run_demo(tmp_path, "--option", "enable_lookup=false")
    assert done.returncode == 1, done.stdout + done.stderr
    assert done.stderr.startswith(
        "umbp demo: umbp restored 0 tokens, and the GPU prefix cache had "
    )
    assert done.stderr.count("\n") == 1
    assert outcome["failed_condition"] in done.stderr


@pytest.mark.shared
def test_configuration_error_of_the_engine_is_one_line(tmp_path: Path) -> None:
    """The pool cannot hold one object, which only the running engine can know."""
    done, outcome = run_demo(tmp_path, "--option", "total_capacity_bytes=100000")
    assert done.returncode == 2, done.stdout + done.stderr
    assert done.stderr.startswith("umbp demo: ")
    assert "a pool of 97.6 KiB per rank cannot hold one KV block" in done.stderr
    assert done.stderr.count("\n") == 1
    assert outcome is None


def test_the_hybrid_demo_restores_recurrent_state(tmp_path: Path) -> None:
    model = ("--model", "hybrid", "--model-dir", str(tmp_path / "model"))
    done, outcome = run_demo(tmp_path, *model, "--max-tokens", "6")
    assert done.returncode == 0, done.stdout + done.stderr
    restored = outcome["runs"][2]
    assert (restored["external_token_count"], len(restored["answer_token_ids"])) == (688, 6)
