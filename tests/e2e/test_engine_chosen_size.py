# SPDX-License-Identifier: Apache-2.0
"""Real engines without a size choose one, say why, and restore from their pool."""

import contextlib
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs
import pytest
from engine import EngineSettings
from model_changes import log_start_line
from sharing_host import Host
from test_engine_shared import COVERED, TWO_RANKS, ask, new_prompt

from umbp.backends.mori.server.address import parse_address
from umbp.machine import cgroups
from umbp.utils.values import parse_size

pytestmark = pytest.mark.slow

MIB = 1 << 20
BLOCKS = 1024
CACHE_BYTES = BLOCKS * (64 << 10)
UNSIZED = EngineSettings(
    options={"total_capacity_bytes": None}, arguments={"num_gpu_blocks_override": BLOCKS}
)


def start(host, settings, process=None):
    process = process or host.process()
    process.run(log_start_line)
    process.start(settings, host._engines.models)
    return process


def size_of(engine):
    """Returns the size and its reason, from the startup line."""
    found = re.search(r"umbp \S+: \w+, ([\d.]+ \w+) on .*; the size is ([^;\n]*)", engine.log())
    return parse_size(found[1]), found[2]


def scheduler_bytes(engine):
    config = engine.scheduler.connector._config
    return config.backend.restorable_bytes(config.backend_options, config.rank_count)


def require_restore(engine):
    tokens = new_prompt()
    right, restored = ask(engine, tokens)
    assert (len(set(right)) > 3, restored) == (True, 0)
    assert ask(engine, tokens) == (right, COVERED)


def test_an_engine_alone_takes_twice_its_cache(engines, backend):
    with Host(engines) as host:
        engine = start(host, attrs.evolve(UNSIZED, backend=backend))
        assert size_of(engine) == (2 * CACHE_BYTES, "twice the KV cache")
        assert engine.run(scheduler_bytes) == 2 * CACHE_BYTES
        require_restore(engine)


@pytest.mark.xslow
def test_two_ranks_and_their_scheduler_agree(engines):
    arguments = UNSIZED.arguments | TWO_RANKS.arguments
    with Host(engines) as host:
        engine = start(host, attrs.evolve(TWO_RANKS, options=UNSIZED.options, arguments=arguments))
        assert engine.run(scheduler_bytes) == 2 * CACHE_BYTES
        require_restore(engine)


@pytest.mark.mori
@pytest.mark.xslow
def test_an_engine_starts_mori_s_server_with_that_size(engines, needs_mori):
    with Host(engines) as host:
        address = f"unix://{host.folder}/own/a.grpc.sock"
        options = {"address": address, "auto_start": True, "startup_timeout_ms": 60_000}
        settings = attrs.evolve(UNSIZED, backend="standalone", options=UNSIZED.options | options)
        engine = start(host, settings)
        host.callback(os.kill, parse_address(address).listener(), signal.SIGKILL)
        assert size_of(engine) == (2 * CACHE_BYTES, "twice the KV cache")
        require_restore(engine)


@pytest.mark.parametrize("name", [pytest.param("memory", marks=pytest.mark.xslow), "shared"])
def test_two_engines_that_start_at_once_both_get_a_pool(engines, name):
    first = attrs.evolve(UNSIZED, backend=name)
    second = attrs.evolve(first, arguments={"num_gpu_blocks_override": BLOCKS // 2})
    with Host(engines) as host, ThreadPoolExecutor() as threads:
        start(host, EngineSettings(backend=None)).close()  # It makes the model.
        processes = host.process(), host.process()
        both = list(threads.map(start, [host] * 2, (first, second), processes))
        sizes = [size_of(one)[0] for one in both]
        assert sizes == [one.run(scheduler_bytes) for one in both]
        if name == "shared":
            assert len(host.servers()) == len(set(sizes)) == 1
            reasons = sorted(size_of(one)[1] for one in both)
            assert reasons == ["that of the running server", "twice the KV cache"]
        else:
            assert sizes == [2 * CACHE_BYTES, CACHE_BYTES]
        for engine in both:
            assert "keeps the settings" not in engine.log()
            require_restore(engine)


@contextlib.contextmanager
def limited_group(limit_bytes):
    """Yields a control group below this process's own."""
    for folder, is_v2 in cgroups.group_folders(Path("/"), "memory"):
        name = "memory.max" if is_v2 else "memory.limit_in_bytes"
        if (folder / name).exists():
            break
    group = folder / f"umbp-test-{os.getpid()}"
    try:
        try:
            group.mkdir()
            (group / name).write_text(str(limit_bytes))
        except OSError as error:
            pytest.skip(f"this process can limit no control group: {error}")
        yield group
    finally:
        with contextlib.suppress(OSError):
            group.rmdir()


@pytest.mark.privileged
@pytest.mark.xslow
@pytest.mark.parametrize("name", ["memory", "shared"])
def test_an_engine_in_a_tight_control_group_takes_less(engines, name):
    with limited_group(1536 * MIB) as group, Host(engines) as host:
        process = host.process()
        (group / "cgroup.procs").write_text(str(process.process_id))
        engine = start(host, attrs.evolve(UNSIZED, backend=name), process)
        size_bytes, reason = size_of(engine)
        assert 16 * MIB < size_bytes < 96 * MIB
        assert "that the container can spare" in reason
        require_restore(engine)
