# SPDX-License-Identifier: Apache-2.0
"""Loads MORI for tests on a GPU. Without it they are skipped, or fail if UMBP_REQUIRE_MORI is 1.

MORI needs a HIP runtime that sees the GPU: ROCm's, or on an NVIDIA GPU ``native/hip_cuda``, which
``run.sh`` builds.
"""

import os
import sys
from collections.abc import Iterator
from typing import Any, Final, NoReturn

import pytest
import torch
from device_kv import PATIENCE_S, THREADS, site
from gpu_engines import spawned_engines

from umbp.backends.embedded import EmbeddedBackend, EmbeddedOptions
from umbp.backends.memory import MemoryOptions, MemoryPool
from umbp.backends.mori.library import MoriLibrary, hip_device_count, load_mori
from umbp.errors import BackendUnavailable

pytest.register_assert_rewrite("served_checks")

_FAILURE_CHARS: Final = 3000


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Prints a failure at once, because the time on a GPU may end before pytest's summary."""
    if report.failed:
        text = str(report.longrepr)
        if len(text) > 2 * _FAILURE_CHARS:
            text = f"{text[:_FAILURE_CHARS]}\n[...]\n{text[-_FAILURE_CHARS:]}"
        sys.__stderr__.write(f"\n-- {report.nodeid} ({report.when})\n{text}\n")
        sys.__stderr__.flush()


@pytest.fixture(scope="module")
def engines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Starts engines on GPUs."""
    with spawned_engines(tmp_path_factory.mktemp("engines")) as engines:
        yield engines


@pytest.fixture(scope="session")
def mori() -> MoriLibrary:
    """MORI, with a HIP runtime that sees a GPU."""
    try:
        library = load_mori(default_read_lease_ms=1)
    except BackendUnavailable as error:
        _leave_out(str(error))
    if not hip_device_count():
        _leave_out("MORI's HIP runtime sees no GPU: run tests/gpu/run.sh")
    return library


@pytest.fixture
def device():
    return torch.device("cuda", torch.cuda.current_device())


@pytest.fixture
def open_pool(request, backend, device):
    """Opens pools of the test's ``backend`` that hold all its objects; closes them at the end."""
    open_worker, make_options = MemoryPool, MemoryOptions
    if backend == "embedded":
        request.getfixturevalue("mori")
        open_worker, make_options = EmbeddedBackend.open_worker, EmbeddedOptions
    pools = []

    def open_one(kv, **options):
        chosen = make_options(capacity_bytes=360 << 20, transfer_threads=THREADS, **options)
        pool = open_worker(chosen, site(device))
        pools.append((pool, kv))
        pool.register(kv.memory)
        return pool

    yield open_one
    for pool, _ in pools:
        pool.close(PATIENCE_S)


def _leave_out(reason: str) -> NoReturn:
    if os.environ.get("UMBP_REQUIRE_MORI") == "1":
        pytest.fail(f"UMBP_REQUIRE_MORI is 1, but {reason}", pytrace=False)
    pytest.skip(reason)
