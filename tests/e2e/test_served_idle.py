# SPDX-License-Identifier: Apache-2.0
"""A server without requests shows its gauges, and what happens to its disk."""

import contextlib
import re
import shutil

import pytest
from served import request, running, umbp
from served_checks import new_prompt
from served_cpu import on_a_cpu
from served_models import checkpoint
from tiny_models import LLAMA
from waiting import until

from umbp.backends.cache.disk.folder import locked, open_folder

pytestmark = pytest.mark.xslow


def states(server):
    lines = request(server._port, "/metrics")
    return re.findall(r'^vllm:umbp_disk_state{.*state="(\w+)".* 1.0$', lines, re.M)


def test_an_idle_server_reports_the_disk_of_each_rank(tmp_path):
    connector = umbp(disk_path="$FOLDER/kv", disk_capacity_bytes="64MiB")
    flags = {"kv-transfer-config": connector, "tensor-parallel-size": 2}
    (taken := open_folder(tmp_path / "kv").rank_folder(0, 1)).mkdir()
    with contextlib.ExitStack() as other_engine, contextlib.ExitStack() as stack:
        other_engine.enter_context(locked(taken))
        server = stack.enter_context(running(on_a_cpu(checkpoint(LLAMA), flags), tmp_path))
        until(lambda: states(server) == ["held"] * 2)
        assert server.metric("vllm:umbp_pool_capacity_bytes") == 256 << 20
        other_engine.close()
        until(lambda: states(server) == ["ok"] * 2)
        server.answer(new_prompt())
        until(lambda: server.metric("vllm:umbp_disk_objects"))
        shutil.rmtree(tmp_path / "kv", ignore_errors=True)
        until(lambda: states(server) == ["off"] * 2)
        assert server.metric("vllm:umbp_disk_objects") == 0
