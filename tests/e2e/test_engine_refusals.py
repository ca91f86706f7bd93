# SPDX-License-Identifier: Apache-2.0
"""A configuration that cannot work ends the start of vLLM with one line that says what to do."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from engine import EngineSettings
from engine_process import EngineError, Engines
from random_model import write_config
from tiny_models import LLAMA

pytestmark = pytest.mark.xslow


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (EngineSettings(options={"total_capacity": 1 << 26}), ("total_capacity", "did you mean")),
        (EngineSettings(options={"total_capacity_bytes": 1 << 50}), ("1024 TiB", "at most")),
        (EngineSettings(options={"socket_dir": "/nowhere/at/all"}), ("/nowhere/at/all",)),
        (EngineSettings(arguments={"enable_prefix_caching": False}), ("--enable-prefix-caching",)),
    ],
)
def test_a_mistake_is_found_before_vllm_starts_a_worker(
    engines: Engines, settings: EngineSettings, words: tuple[str, ...]
) -> None:
    refused = assert_refused(engines, settings, *words)
    assert "v1/engine/core.py" not in str(refused)


def test_the_last_line_of_vllm_serve_names_the_mistake(tmp_path: Path) -> None:
    write_config(tmp_path, LLAMA)
    transfer = {
        "kv_connector": "UMBPConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"backend": "memry"},
    }
    command = [sys.executable, "-m", "vllm.entrypoints.cli.main", "serve", str(tmp_path)]
    command += ["--port", "0", "--kv-transfer-config", json.dumps(transfer)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "did you mean memory" in ended.stderr.splitlines()[-1], ended.stderr


def test_the_embedded_backend_where_mori_is_missing(
    engines: Engines, mori_problem: str | None
) -> None:
    if mori_problem is None:
        pytest.skip("MORI can be loaded here")
    settings = EngineSettings(backend="embedded")
    assert_refused(engines, settings, "MORI", kind="BackendUnavailable")


def assert_refused(
    engines: Engines, settings: EngineSettings, *named: str, kind: str = "ConfigError"
) -> EngineError:
    """Checks that an engine does not start, and that one line names all of ``named``."""
    with pytest.raises(EngineError) as refused:
        engines.start(settings)
    assert refused.value.kind == kind, refused.value
    message = refused.value.message
    assert "\n" not in message
    assert all(word in message for word in named), message
    return refused.value
