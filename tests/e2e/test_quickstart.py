# SPDX-License-Identifier: Apache-2.0
"""The commands of docs/quickstart.md, recipes.md, store.md and mori.md restore a prompt.

Only the model, the sizes, the ports and the home folder differ from the pages.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest
from ports import free_port
from served import PATIENCE_S, request, stop, wait_until_ready
from waiting import until

from umbp.backends.mori.library import load_mori

pytest.importorskip("vllm")
hub = pytest.importorskip("huggingface_hub.constants")

pytestmark = [pytest.mark.network, pytest.mark.xslow, pytest.mark.e2e]

ROOT = Path(__file__).parents[2]
PAGE, RECIPES, STORE, MORI = (
    (ROOT / "docs" / name).read_text(encoding="utf-8")
    for name in ("quickstart.md", "recipes.md", "store.md", "mori.md")
)
ASK = re.search(r"^    ask\(\) .*?^    }\n", RECIPES, re.M | re.S)[0]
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
    text = re.sub(r'"(total_)?capacity', r'"lookup_timeout_ms": 10000, \g<0>', text)
    if "kv_connector_extra_config" not in text:
        extra = '"kv_connector_extra_config": {"lookup_timeout_ms": 10000}, '
        text = text.replace('"kv_role"', f'{extra}"kv_role"')
    return re.sub(r'"\d+[GT]iB"', '"256MiB"', text)


def shell(commands, home):
    script = ["bash", "-c", textwrap.dedent(commands)]
    return subprocess.check_output(script, cwd=home, text=True, timeout=PATIENCE_S)


def start(serve, port, home, unset=""):
    serve = f"exec {sys.executable} -m vllm.entrypoints.cli.main {serve} --port {port}"
    variables = os.environ | ON_A_CPU | {"HOME": str(home), "HF_HOME": hub.HF_HOME}
    variables["HF_HUB_ETAG_TIMEOUT"] = str(min(hub.HF_HUB_ETAG_TIMEOUT, 3600))
    variables.pop(unset, None)
    return subprocess.Popen(
        f"{serve} --enforce-eager --dtype float32",
        shell=True,
        cwd=home,
        env=variables,
        start_new_session=True,
    )


@pytest.mark.timeout(1800)
def test_the_quickstart_ends_with_the_verdict_that_it_shows(tmp_path):
    port = free_port()
    shell(example(r"^(    cat > umbp.json .*?^    END\n)"), tmp_path)
    umbp = f"{sys.executable} -m umbp"
    shell(f"{umbp} {example(r'^    umbp (doctor [^$]*?)$')}", tmp_path)
    model = example(r"^    (HuggingFaceTB/.*?)\n\n")
    serve = example(r"^    vllm (serve .*?)\n\n").replace(model.split()[0], model)
    check = example(r"^    umbp (check .*?)$").replace("8000", str(port))
    server = start(serve, port, tmp_path, unset=example(r"^    unset (\w+);"))
    try:
        wait_until_ready(server, port)
        command = f"{umbp} {check} {example(r'add `(.*?)` to `umbp check`')}"
        printed = subprocess.check_output(command, shell=True, text=True)
    finally:
        stop(server)
    assert example(r"^    (right: .*?), \.\.\.") in " ".join(printed.split())


def cached_tokens_of_a_new_server(home):
    port = free_port()
    server = start(example(r"^    vllm (serve .*?)\n\n", RECIPES), port, home)
    try:
        wait_until_ready(server, port)
        response = shell(f"{ASK}    ask {port}", home)
        # Ctrl-C also reaches the worker, and no reader types it within a step of the response.
        until(lambda: re.search(COPIED, request(port, "/metrics"), re.M))
        os.killpg(server.pid, signal.SIGINT)
        server.wait(PATIENCE_S)
    finally:
        stop(server)
    return int(response.partition(":")[2])


def test_the_server_restores_from_its_disk_after_a_restart(tmp_path):
    assert cached_tokens_of_a_new_server(tmp_path) == 0
    promised = int(re.search(r"about ([\d,]+) `cached_tokens`", RECIPES)[1].replace(",", ""))
    assert cached_tokens_of_a_new_server(tmp_path) == pytest.approx(promised, rel=0.1)


def test_the_second_engine_restores_what_the_first_has_stored(tmp_path):
    shell(example(r"^(    cat > shared.json .*?^    END\n)", RECIPES), tmp_path)
    ports, found = [], []
    with contextlib.ExitStack() as servers:
        for gpu in (0, 1):
            ports.append(port := free_port())
            serve = example(rf"^    CUDA_VISIBLE_DEVICES={gpu} vllm (serve .*?)\n\n", RECIPES)
            servers.callback(stop, server := start(serve, port, tmp_path))
            wait_until_ready(server, port)
        for port in ports:
            found.append(int(shell(f"{ASK}    ask {port}", tmp_path).partition(":")[2]))
            until(lambda port=port: re.search(COPIED, request(port, "/metrics"), re.M))
    shown = [int(one) for one in re.findall(r'^    "cached_tokens":(\d+)', RECIPES, re.M)]
    assert shown[0] == 0 < shown[1]
    assert found == pytest.approx(shown, rel=0.1)


def test_the_second_replica_restores_from_the_store_until_a_reset(tmp_path):
    page = STORE.replace("/mnt/kv", f"{tmp_path}/kv")
    serve, ports = example(r"^    vllm (serve .*?)\n\n", page), {}
    proof = example(r"^(    a\$ ask .*?\n)\n", page)
    with contextlib.ExitStack() as servers:
        for host in "ab":
            ports[host] = port = free_port()
            servers.callback(stop, server := start(serve, port, tmp_path))
            wait_until_ready(server, port)
        commands = [
            f"    {command.replace('8000', str(ports[host]))}\n"
            for host, command in re.findall(r"^    (\w)\$ (.*)", proof, re.M)
        ]
        printed = shell(ASK + "".join(commands), tmp_path)
        shell(f"{sys.executable} -m umbp {example(r'^    umbp (reset .*?)$', page)}", tmp_path)
        printed += shell(ASK + commands[-1], tmp_path)
    found, shown = (list(map(int, re.findall(r'":(\d+)', one))) for one in (printed, proof))
    assert shown[0] == 0 < shown[1]
    assert found == pytest.approx([*shown, 0], rel=0.1)


@pytest.mark.mori
@pytest.mark.usefixtures("needs_mori")
def test_embedded_restores_what_the_gpu_has_lost(tmp_path, monkeypatch):
    prove_restore(MORI, tmp_path, monkeypatch)


@pytest.mark.mori
@pytest.mark.usefixtures("needs_mori")
def test_a_pool_on_nvme_restores_from_its_drive(tmp_path, monkeypatch):
    if load_mori().version == "1.2.4":
        pytest.skip("needs a nightly build of MORI, such as 1.2.5.dev20261026")
    with tempfile.TemporaryDirectory(prefix="umbp-") as folder:
        script = (ROOT / "deploy/mori-nvme.sh").read_text().replace("2TiB", "2048MiB")
        script = script.replace("64GiB", "4MiB").replace("68719476736", "4194304")
        script = re.sub(r"/(run|nvme)/", f"{folder}/", script).replace("python", sys.executable)
        options = re.search(r'{"mode".*?}', script, re.S)[0].replace("\n#", "")
        page = re.sub(r'{\s*"backend": "embedded".*?}', options, MORI, flags=re.S)
        server = subprocess.Popen(["bash", "-c", script], cwd=tmp_path)
        try:
            until(Path(folder, "umbp/pool.sock").exists)
            prove_restore(page, tmp_path, monkeypatch)
        finally:
            server.kill()
            server.wait()
        files = list(Path(folder, "mori").rglob("segment*"))
        assert {file.stat().st_mode & 0o077 for file in files} == {0}


def prove_restore(page, tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_SERVER_DEV_MODE", "1")
    port = free_port()
    proof = example(r"^(    \$ ask .*?\n)\n", page).replace("8000", str(port))
    commands = "".join(re.findall(r"^    \$ (.*\n)", proof, re.M))
    serve = example(r"^    VLLM_SERVER_DEV_MODE=1 vllm (serve .*?)\n\n", page)
    server = start(serve, port, tmp_path)
    try:
        wait_until_ready(server, port)
        printed = shell(ASK + commands, tmp_path)
        until(lambda: re.search(COPIED.replace("(re)?", "re"), request(port, "/metrics"), re.M))
    finally:
        stop(server)
    found, shown = (list(map(int, re.findall(r'":(\d+)', one))) for one in (printed, proof))
    assert shown[0] == 0 < shown[1]
    assert found == pytest.approx(shown, rel=0.1)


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
