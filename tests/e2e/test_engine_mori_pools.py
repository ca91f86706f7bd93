# SPDX-License-Identifier: Apache-2.0
"""MORI's pools over a long time: prefixes that stay on the GPU, and engines that come and go."""

import os
import signal
import tempfile

import pytest
from engine import EngineSettings, full_blocks, prompt
from mapped_memory import HOST_BUFFER, shared_memory

from umbp.backends.mori.server.address import parse_address

pytestmark = [pytest.mark.xslow, pytest.mark.mori, pytest.mark.usefixtures("needs_mori")]

POOL_BYTES = 120 * (64 << 10)
"""Three times the blocks that ``test_a_hot_prefix_stays_in_the_pool`` gives vLLM."""


@pytest.fixture
def server_options():
    """Options with which the first engine starts a server."""
    with tempfile.TemporaryDirectory(prefix="umbp-") as folder:
        address = parse_address(f"unix://{folder}/s.grpc.sock")
        yield {
            "address": str(address),
            "auto_start": True,
            "capacity_bytes": POOL_BYTES,
            "read_lease_ms": 10_000,
            "startup_timeout_ms": 60_000,
            "total_capacity_bytes": None,
        }
        if process_id := address.listener():
            os.kill(process_id, signal.SIGKILL)


@pytest.mark.parametrize("name", ["embedded", "standalone"])
def test_a_hot_prefix_stays_in_the_pool(engines, server_options, name):
    options = server_options if name == "standalone" else {"total_capacity_bytes": POOL_BYTES}
    arguments = {"num_gpu_blocks_override": 40, "max_model_len": 1024}
    engine = engines.start(EngineSettings(backend=name, options=options, arguments=arguments))
    for user in range(1, 13):
        tokens = prompt(128, seed=0) + prompt(385, seed=user)
        cold = engine.answer(tokens)
    for other in (50, 51):
        engine.answer(prompt(705, seed=other))
    restored = engine.answer(tokens)
    engine.close()
    assert (restored.external_tokens, restored.tokens) == (512, cold.tokens)


def test_ten_engines_in_a_row_restore_from_one_server_and_leave_nothing(engines, server_options):
    settings = EngineSettings(backend="standalone", options=server_options)
    address = parse_address(server_options["address"])
    expected = None
    for number in range(10):
        engine = engines.start(settings)
        if number:
            restored = engine.answer(prompt(70, seed=number - 1))
            assert (restored.external_tokens, restored.tokens) == (full_blocks(70), expected)
        expected = engine.answer(prompt(70, seed=number)).tokens
        # The buffers for staging and refreshing, of this engine only.
        assert list(shared_memory(address.listener()).values()) == [HOST_BUFFER] * 2
        if number % 2:
            engine.close()
            assert not shared_memory(address.listener())
        else:
            engine.kill()
