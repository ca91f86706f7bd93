# SPDX-License-Identifier: Apache-2.0
"""On ROCm, the driver allocates private pools. These tests use the stand-in ``native/hip_host``."""

import contextlib
import ctypes
import gc
import mmap
import os
import shutil
import subprocess
import types
from pathlib import Path

import attrs
import pytest
import torch
from reserved_pages import huge_mappings, reserved_pages
from worker_sites import SITE

from umbp.backends.host import buffer
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.errors import ConfigError

SOURCE = Path(__file__).resolve().parents[4] / "native" / "hip_host"
SIZE = 4 << 20
ON_A_GPU = {"device_type": "cuda", "device_index": 0}


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    if shutil.which("gcc") is None or shutil.which("make") is None:
        pytest.skip("needs gcc and make")
    folder = tmp_path_factory.mktemp("hip_host")
    subprocess.run(["make", "-C", SOURCE, f"OUT={folder}"], capture_output=True, check=True)
    # Its own symbols come first, because MORI may have loaded another copy into this process.
    loaded = ctypes.CDLL(str(folder / "libamdhip64.so.7"), os.RTLD_DEEPBIND)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UMBP_HIP_HOST_DEVICES", "1")
        assert loaded.hipGetDeviceCount(ctypes.byref(ctypes.c_int())) == 0
    return loaded


def numa_policy():
    """Returns this thread's policy, by what it says about the heap."""
    return Path("/proc/thread-self/numa_maps").read_text().split()[1]


@pytest.fixture
def calls(library, monkeypatch):
    """Makes PyTorch look like a build for ROCm. Returns the runtime's calls and their results."""
    made = []

    def noting(name):
        def call(first, *others):
            pointer = ctypes.c_void_p(first) if isinstance(first, int) else first
            made.append((name, status := getattr(library, name)(pointer, *others)))
            return status

        return call

    runtime = types.SimpleNamespace(
        hipHostMalloc=noting("hipHostMalloc"),
        hipHostFree=noting("hipHostFree"),
        cudaHostRegister=noting("hipHostRegister"),
        cudaHostUnregister=noting("hipHostUnregister"),
    )
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "device", lambda index: contextlib.nullcontext())
    monkeypatch.setattr(buffer, "_hip", lambda: runtime)
    return made


def test_the_driver_allocates_a_private_pool_and_frees_it_with_its_last_view(calls):
    pool = buffer.open_buffer(SIZE, **ON_A_GPU)
    assert (len(pool), pool.data_ptr() % mmap.PAGESIZE) == (SIZE, 0)
    part = pool.fill_(7)[-1:]
    del pool
    assert (int(part), calls) == (7, [("hipHostMalloc", 0)])
    del part
    assert calls == [("hipHostMalloc", 0), ("hipHostFree", 0)]


@pytest.mark.parametrize(
    ("in_file", "expected"),
    [(False, ["hipHostMalloc", "hipHostFree"]), (True, ["hipHostRegister", "hipHostUnregister"])],
)
def test_only_shared_memory_is_registered(calls, in_file, expected):
    buffer.open_sample(SIZE, in_file=in_file, **ON_A_GPU)
    assert calls == [(name, 0) for name in expected]


@pytest.mark.privileged
def test_a_private_pool_in_huge_pages_is_registered(calls):
    options = MemoryOptions(capacity_bytes=SIZE, use_hugepages=True)
    with reserved_pages(2):
        pool = MemoryBackend.open_worker(options, attrs.evolve(SITE, **ON_A_GPU))
        assert (calls, huge_mappings()) == ([("hipHostRegister", 0)], [SIZE])
        pool.close(10.0)
        del pool
        gc.collect()
        assert (calls[1:], huge_mappings()) == ([("hipHostUnregister", 0)], [])


def test_a_pool_for_a_cpu_needs_no_driver(calls):
    buffer.open_buffer(SIZE)
    assert not calls


def test_a_forked_child_does_not_call_the_driver(calls):
    pools = [buffer.open_buffer(SIZE, **ON_A_GPU)]
    if (child := os.fork()) == 0:
        pools.clear()
        os._exit(len(calls))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1


@pytest.mark.usefixtures("calls")
def test_a_size_that_the_driver_refuses_names_the_option():
    with pytest.raises(ConfigError, match=r"refuses to allocate .*total_capacity_bytes"):
        buffer.open_buffer(1 << 62, **ON_A_GPU)


@pytest.mark.usefixtures("calls")
@pytest.mark.skipif(not os.path.exists("/proc/self/numa_maps"), reason="the kernel has no NUMA")
@pytest.mark.parametrize("node", [None, 0])
def test_only_the_allocation_prefers_the_chosen_node(node):
    try:
        ctypes.CDLL("libnuma.so.1")
    except OSError:
        pytest.skip("libnuma is not installed")
    before, seen, hip = numa_policy(), [], buffer._hip()
    allocate = hip.hipHostMalloc
    hip.hipHostMalloc = lambda *given: seen.append((numa_policy(), given[2])) or allocate(*given)
    buffer.open_buffer(SIZE, numa_node=node, **ON_A_GPU)
    assert seen == [(before, 3) if node is None else ("prefer:0", 0x20000003)]
    assert numa_policy() == before


@pytest.mark.usefixtures("calls")
def test_the_driver_chooses_the_node_if_linux_refuses_the_option(monkeypatch, caplog):
    monkeypatch.setattr(buffer.numa_policy, "prefer", lambda *_: ("it is refused", "allow it"))
    flags, hip = [], buffer._hip()
    allocate = hip.hipHostMalloc
    hip.hipHostMalloc = lambda *given: flags.append(given[2]) or allocate(*given)
    assert len(buffer.open_buffer(SIZE, numa_node=0, **ON_A_GPU)) == SIZE
    assert flags == [3]
    assert "has no effect, because it is refused" in caplog.text
