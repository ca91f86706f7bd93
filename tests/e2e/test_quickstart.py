# SPDX-License-Identifier: Apache-2.0
"""The commands of docs/quickstart.md and the program of docs/recipes.md restore a prompt.

Only the model, the sizes, the port and the home folder differ from the pages.
"""

import json
import os
import re
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from ports import free_port
from served import PATIENCE_S, request, stop, wait_until_ready
from waiting import until

pytest.importorskip("vllm")
hub = pytest.importorskip("huggingface_hub.constants")

pytestmark = pytest.mark.e2e

PAGE, RECIPES = (
    (Path(__file__).parents[2] / "docs" / name).read_text(encoding="utf-8")
    for name in ("quickstart.md", "recipes.md")
)
COPIED = r"^vllm:umbp_(re)?stored_tokens_total\S* [1-9]"
ON_A_CPU = {
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
}


def example(pattern, page=PAGE):
    text = re.search(pattern, page, re.M | re.S)[1]
    text = text.replace("Qwen/Qwen3-8B", "HuggingFaceTB/SmolLM2-135M-Instruct")
    # On a busy machine, a lookup must not time out.
    text = text.replace('"total_capacity', '"lookup_timeout_ms": 10000, "total_capacity')
    return re.sub(r'"\d+GiB"', '"256MiB"', text)


def cached_tokens_of_a_new_server(home):
    port = free_port()
    configure = textwrap.dedent(example(r"^(    cat > umbp.json .*?^    END\n)"))
    subprocess.run(configure, shell=True, cwd=home, check=True)
    serve = example(r"^    vllm (serve .*?)\n\n")
    serve = f"exec {sys.executable} -m vllm.entrypoints.cli.main {serve} --port {port}"
    curl = example(r"^    (curl .*?)\n\n").replace("localhost:8000", f"127.0.0.1:{port}")
    server = subprocess.Popen(
        f"{serve} --enforce-eager --dtype float32",
        shell=True,
        cwd=home,
        env=os.environ | ON_A_CPU | {"HOME": str(home), "HF_HOME": hub.HF_HOME},
        start_new_session=True,
    )
    try:
        wait_until_ready(server, port)
        response = subprocess.check_output(curl, shell=True, timeout=PATIENCE_S)
        # Ctrl-C also reaches the worker, and no reader types it within a step of the response.
        until(lambda: re.search(COPIED, request(port, "/metrics"), re.M))
        os.killpg(server.pid, signal.SIGINT)
        server.wait(PATIENCE_S)
    finally:
        stop(server)
    return (json.loads(response)["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)


def test_the_server_restores_from_its_disk_after_a_restart(tmp_path):
    assert cached_tokens_of_a_new_server(tmp_path) == 0
    promised = int(re.search(r"about ([\d,]+) `cached_tokens`", PAGE)[1].replace(",", ""))
    assert cached_tokens_of_a_new_server(tmp_path) == pytest.approx(promised, rel=0.1)


def test_the_program_prints_what_the_page_shows(tmp_path):
    program = example(r"```python\n(.*?)```", RECIPES)
    program = program.replace("=umbp)", '=umbp, enforce_eager=True, dtype="float32")')
    # After a refused reset, the hit would be on the GPU.
    program, resets = re.subn(r"llm\.reset_prefix_cache\(\)", r"assert \g<0>", program)
    assert resets == 1
    (tmp_path / "example.py").write_text(program)
    printed = subprocess.check_output(
        [sys.executable, tmp_path / "example.py"], env=os.environ | ON_A_CPU, text=True
    )
    (shown,) = re.findall(r"^    (umbp restored [1-9].*)", RECIPES, re.M)
    assert shown in printed.splitlines()
