# SPDX-License-Identifier: Apache-2.0
"""No page or file of ``deploy/`` opens vLLM's development routes or KV events to the network."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PATTERNS = ("*.md", "docs/*.md", "contributing/*.md", "benchmarks/**/*.md", "deploy/*")
FILES = sorted(path for pattern in PATTERNS for path in ROOT.glob(pattern) if path.is_file())


def openings(text):
    """Returns the commands that listen beyond loopback, as vLLM does by default."""
    text = text.replace("\\\n", " ")
    commands = re.sub(r"(?<!`)`[^`\n]+`(?!`)", "", text)  # Prose only names a flag.
    # Routers need this form. Prose may name it, without a port to copy, and with the warning.
    text = re.sub(r"`tcp://\*:PORT`,? \[behind a firewall\]", "", text)
    found = re.findall(r"tcp://(?:\*|0\.0\.0\.0|\[::\])\S*", text)
    if "VLLM_SERVER_DEV_MODE" in commands:
        serves = re.findall(r"vllm serve.*", commands) or ["VLLM_SERVER_DEV_MODE"]
        found += [one for one in serves if not re.search(r"--host[ =]127\.0\.0\.1\b", one)]
    for events in re.findall(r"kv[-_]events[-_]config[^}]*", commands):
        if not re.search(r'"endpoint": *"(tcp://127\.0\.0\.1:|ipc://)', events):
            found.append(events)
    return found


@pytest.mark.parametrize("path", FILES, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_file_opens_nothing(path):
    assert openings(path.read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    "text",
    [
        "    VLLM_SERVER_DEV_MODE=1 vllm serve M",
        "    export VLLM_SERVER_DEV_MODE=1\n    vllm serve M --host 127.0.0.1\n    vllm serve N",
        "env: [{name: VLLM_SERVER_DEV_MODE, value: '1'}]",
        """    vllm serve M --kv-events-config '{"enable_kv_cache_events": true}'""",
        '    "replay_endpoint": "tcp://*:5558"',
        "Use `tcp://*:PORT`.",
        "Use `tcp://*:5557` [behind a firewall](security.md).",
    ],
)
def test_an_opening_is_found(text):
    assert len(openings(text)) == 1
