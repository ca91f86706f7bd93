# SPDX-License-Identifier: Apache-2.0
"""``vllm serve`` starts as deploy/kubernetes.yaml says, and finds its KV after a restart.

It has the disk of docs/recipes.md. Only the user, the model, the sizes, the port and the paths of
volumes differ from a cluster.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from engine import ENVIRONMENT, full_blocks, prompt
from manifests import EXAMPLE, with_disk
from random_model import make_model
from served import free_port, request, wait_until_ready
from tiny_models import LLAMA

pytestmark = pytest.mark.xslow

WORKLOAD, *SERVICES = yaml.safe_load_all(with_disk(EXAMPLE))
POD = WORKLOAD["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]

TOKENS = prompt(205, seed=410)
ON_A_CPU = (
    *("--host=127.0.0.1", "--skip-tokenizer-init", "--enforce-eager", "--dtype=float32"),
    *("--max-model-len=512", "--block-size=32", "--num-gpu-blocks-override=32"),
    *("--distributed-executor-backend=uni", "--enable-prompt-tokens-details"),
)


def service_links(name, port):
    """Returns the variables that Kubernetes sets for a Service. Nothing connects to the address."""
    name, host = name.upper().replace("-", "_"), "127.0.0.1"
    url, link = f"tcp://{host}:{port}", f"PORT_{port}_TCP"
    values = {"SERVICE_HOST": host, "SERVICE_PORT": port, "PORT": url, link: url}
    values |= {f"{link}_PROTO": "tcp", f"{link}_PORT": port, f"{link}_ADDR": host}
    return {f"{name}_{key}": str(value) for key, value in values.items()}


def variables(root, port):
    # Our own Services must do no harm in any case. The namespace may also have one named vllm.
    services = ["kubernetes", *(one["metadata"]["name"] for one in SERVICES)]
    services += ["vllm"] if POD.get("enableServiceLinks", True) else []
    found = {**os.environ, **ENVIRONMENT}
    for name in services:
        found |= service_links(name, port)
    for one in CONTAINER["env"]:
        if (value := one.get("value")) is None:
            assert one["valueFrom"]["secretKeyRef"]["optional"]
        else:
            found[one["name"]] = f"{root}{value}" if value[0] == "/" else value
    return found


def arguments(root, port):
    given = [f"--port={port}" if one.startswith("--port=") else one for one in CONTAINER["args"]]
    at = given.index("--kv-transfer-config") + 1
    transfer = json.loads(given[at])
    options = transfer["kv_connector_extra_config"]
    options |= {name: "64MiB" for name in options if name.endswith("capacity_bytes")}
    options["disk_path"] = f"{root}{options['disk_path']}"
    options["lookup_timeout_ms"] = 10_000  # The machine may be busy.
    given[at] = json.dumps(transfer)
    return given


def mount_volumes(root, claimed):
    """Gives a new pod its folders. Only claimed volumes keep their files."""
    claims = [one["metadata"]["name"] for one in WORKLOAD["spec"]["volumeClaimTemplates"]]
    for mount in CONTAINER["volumeMounts"]:
        folder = Path(f"{root}{mount['mountPath']}")
        folder.mkdir(parents=True)
        if mount["name"] in claims:
            claimed[mount["name"]] = claimed.get(mount["name"], folder).rename(folder)
            (folder / "lost+found").mkdir(exist_ok=True)
        # As the kubelet does at each mount, because of fsGroup.
        for path in (folder, *folder.rglob("*")):
            path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def run_pod(root, model):
    """Starts the container, sends one prompt, and stops the container as the kubelet does."""
    port = free_port()
    assert CONTAINER["command"][:2] == ["vllm", "serve"]
    command = [sys.executable, "-m", "vllm.entrypoints.cli.main", "serve", model]
    command += [*arguments(root, port), *ON_A_CPU]
    body = {"prompt": TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
    with subprocess.Popen(command, env=variables(root, port), start_new_session=True) as server:
        try:
            wait_until_ready(server, port, CONTAINER["startupProbe"]["httpGet"]["path"])
            answer = json.loads(request(port, "/v1/completions", body))
            server.terminate()
            server.wait(POD["terminationGracePeriodSeconds"])
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
    details = answer["usage"]["prompt_tokens_details"] or {}
    return details.get("cached_tokens", 0), answer["choices"][0]["token_ids"]


def test_the_second_pod_restores_from_the_volume_of_the_first(tmp_path):
    model, claimed, answers = make_model(tmp_path / "model", LLAMA), {}, []
    for root in (tmp_path / "first", tmp_path / "second"):
        mount_volumes(root, claimed)
        answers.append(run_pod(root, model))
    (cold_hit, cold), (hit, restored) = answers
    assert (cold_hit, hit) == (0, full_blocks(len(TOKENS)))
    assert len(set(cold)) > 1
    assert restored == cold
