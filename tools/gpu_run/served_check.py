# SPDX-License-Identifier: Apache-2.0
"""Serves a small model, and saves what ``umbp check`` says: ``served_check.py DEVICE FILE``.

It runs under ``guard.py``, which ends the server and removes the model.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from rich.console import Console

from benchmarks.serve.models import PLAIN, models
from benchmarks.serve.servers import VLLM
from umbp.demo.chat_model import MODEL, fetch_model
from umbp.demo.random_model import make_model
from umbp.errors import ConfigError

_CONNECTOR: Final = {
    "kv_connector": "UMBPConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"backend": "memory", "total_capacity_bytes": "4GiB"},
}
_ON_A_CPU: Final = {"total_capacity_bytes": "64MiB", "lookup_timeout_ms": 10_000}


def _model(device: str) -> tuple[str, list[str]]:
    """Returns a description of the model, and its arguments for ``vllm serve``."""
    if device == "cuda":
        with contextlib.suppress(ConfigError):  # It is not in the cache, and nothing is fetched.
            folder = fetch_model(MODEL, Console(quiet=True))
            if any(Path(folder).glob("*.safetensors")):
                return MODEL, [folder, f"--kv-cache-memory-bytes={2 << 30}"]
    tiny = models(device, small=True)[PLAIN].config | {"hidden_size": 256, "num_hidden_layers": 4}
    arguments = [str(make_model(Path(tempfile.mkdtemp()), tiny)), "--skip-tokenizer-init"]
    if device == "cuda":
        # Random weights magnify rounding, and float16 rounds less than bfloat16.
        arguments += ["--dtype=float16", "--max-model-len=8192", "--kv-cache-memory-bytes=256M"]
    else:
        arguments += ["--dtype=float32", "--max-model-len=320", "--kv-cache-memory-bytes=16M"]
        arguments += ["--enforce-eager", "--block-size=32"]
    return "a tiny Llama with random weights", arguments


def _is_listening(port: int) -> bool:
    with socket.socket() as caller:
        return caller.connect_ex(("127.0.0.1", port)) == 0


def main(device: str, path: str) -> int:
    """Returns the exit status of ``umbp check``, or 2 if the server does not start."""
    Path(path).unlink(missing_ok=True)
    description, arguments = _model(device)
    connector = _CONNECTOR | ({"kv_connector_extra_config": _ON_A_CPU} if device == "cpu" else {})
    variables = os.environ | {"VLLM_CPU_OMP_THREADS_BIND": "nobind", "VLLM_HOST_IP": "127.0.0.1"}
    variables.pop("VLLM_CPU_KVCACHE_SPACE", None)  # It would override the size of KV memory.
    with socket.socket() as holder:  # No other step gets this port meanwhile.
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port = holder.getsockname()[1]
        arguments += ["--host=127.0.0.1", f"--port={port}", "--disable-uvicorn-access-log"]
        arguments += ["--gpu-memory-utilization=0.02", "--max-num-seqs=64"]
        arguments += [f"--kv-transfer-config={json.dumps(connector)}"]
        server = subprocess.Popen([sys.executable, "-m", VLLM, "serve", *arguments], env=variables)
        while not _is_listening(port):
            if server.poll() is not None:
                print("vllm serve has ended")
                return 2
            time.sleep(0.2)
    command = [sys.executable, "-m", "umbp", "check", f"http://127.0.0.1:{port}"]
    command += ["--conversations=8"] if device == "cpu" else []
    with open(path, "w", encoding="utf-8") as file:
        print(f"The model is {description}.", file=file, flush=True)
        return subprocess.run(command, stdout=file, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
