# SPDX-License-Identifier: Apache-2.0
"""What each user of page-locked memory does when the GPU's driver refuses it."""

import contextlib
import ctypes
import gc
import mmap
import types

import pytest
import torch
from fake_gpu import Pace
from locked_ranks import LockedRank, open_gpu
from shared_rig import Host

from umbp.backends.copying import page_locks
from umbp.backends.host import buffer
from umbp.backends.memory import MemoryOptions
from umbp.backends.mori.bounce_rings import BounceRings
from umbp.backends.sharing.options import SharedOptions
from umbp.errors import ConfigError
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

SIZE = 8 * mmap.PAGESIZE
INVALID, NO_MEMORY, SYSTEM, NOT_SUPPORTED = 1, 2, 304, 801
ON_A_GPU = {"device_type": "cuda", "device_index": 0}


@pytest.fixture
def gpu(monkeypatch):
    return open_gpu(monkeypatch)


@contextlib.contextmanager
def rank_of(backend, gpu):
    with Host() as host:
        options = MemoryOptions(capacity_bytes=SIZE)
        if backend == "shared":
            options = SharedOptions(address=str(host.address), capacity_bytes=SIZE)
        yield host.enter_context(LockedRank(gpu, backend, options))


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]


@pytest.mark.parametrize("errors", [[INVALID], [NO_MEMORY, SYSTEM, INVALID, INVALID]])
def test_an_error_that_passes_leaves_no_trace(gpu, caplog, errors):
    left = iter(errors)
    gpu.refuse = lambda _: next(left, 0)
    pool = buffer.open_buffer(SIZE, **ON_A_GPU)
    assert gpu.page_locked == {pool.data_ptr(): SIZE}
    assert (gpu.last_error, warnings(caplog)) == (0, [])


@pytest.mark.parametrize(
    ("backend", "error", "pace"),
    [
        ("memory", NOT_SUPPORTED, Pace.LATE),
        ("memory", SYSTEM, Pace.EARLY_COPIES),
        ("shared", NOT_SUPPORTED, Pace.LATE),
    ],
)
def test_a_pool_stays_pageable_if_every_size_is_refused(gpu, caplog, backend, error, pace):
    gpu.refuse, gpu.copies_pageable, gpu.pace = lambda _: error, True, pace
    with rank_of(backend, gpu) as rank:
        assert rank.pin is None
        objects = rank.store()
        assert rank.load() == objects
    (warning,) = warnings(caplog)
    assert f"of any size (error {error}: " in warning
    assert ("Confidential Computing" in warning) == (error == NOT_SUPPORTED)
    assert "capacity_bytes" not in warning
    assert gpu.last_error == 0


def test_no_piece_stays_locked_in_a_pageable_pool(gpu, monkeypatch):
    monkeypatch.setattr("umbp.machine.limits.PIECE_BYTES", SIZE // 2)
    gpu.refuse = lambda _: NOT_SUPPORTED * len(gpu.page_locked)
    assert page_locks.is_pageable(pool := buffer.open_buffer(SIZE, **ON_A_GPU))
    assert (len(pool), gpu.page_locked) == (SIZE, {})


def test_a_driver_that_refuses_only_large_calls_gets_small_ones(gpu, caplog):
    gpu.refuse = lambda size: INVALID * (size == SIZE)
    with rank_of("memory", gpu) as rank:
        assert sorted(gpu.page_locked.values()).count(mmap.PAGESIZE) == SIZE // mmap.PAGESIZE
        objects = rank.store()
        assert rank.load() == rank.load_in_stages() == objects
    assert warnings(caplog) == []


def test_a_pool_that_is_too_large_names_the_error_and_the_option(gpu):
    gpu.refuse = lambda size: NO_MEMORY * (sum(gpu.page_locked.values()) + size > SIZE // 2)
    with pytest.raises(ConfigError, match=r"error 2: out of memory, after the first .*; lower opt"):
        buffer.open_buffer(SIZE, **ON_A_GPU)
    gc.collect()
    assert (gpu.page_locked, gpu.last_error) == ({}, 0)


def open_rings(gpu, monkeypatch):
    monkeypatch.setattr("umbp.backends.mori.bounce_rings.SLOT_BYTES", mmap.PAGESIZE)
    kv = make_kv_memory(KVShape.LBH, [GroupShape(1, (48, 48))], block_count=2)
    return BounceRings(gpu.holding(kv.memory), 1, lambda size: (ctypes.c_uint8 * size)())


def test_the_buffers_of_mori_stay_pageable_with_one_warning(gpu, monkeypatch, caplog):
    gpu.refuse = lambda _: NOT_SUPPORTED
    rings = [open_rings(gpu, monkeypatch) for _ in range(2)]
    assert all(page_locks.is_pageable(one.host_region.tensor) for one in rings)
    assert len(warnings(caplog)) == 1


def test_the_buffers_of_mori_are_never_cut_and_name_their_own_option(gpu, monkeypatch):
    gpu.refuse = lambda size: NO_MEMORY * (size > mmap.PAGESIZE)
    with pytest.raises(ConfigError, match=r"out of memory\); lower option transfer_threads$"):
        open_rings(gpu, monkeypatch)


@pytest.fixture
def hip(gpu, monkeypatch):
    """ROCm's allocator, which refuses what ``gpu`` refuses."""
    kept = []

    def allocate(address, size, _flags):
        if not (error := gpu.refuse(size.value)):
            kept.append((ctypes.c_uint8 * size.value)())
            address._obj.value = ctypes.addressof(kept[-1])
        return error

    runtime = types.SimpleNamespace(hipHostMalloc=allocate, hipHostFree=lambda _: 0)
    monkeypatch.setattr(torch.version, "hip", "7.2")
    monkeypatch.setattr(buffer, "is_rocm", lambda: True)
    monkeypatch.setattr(buffer, "_hip", lambda: runtime)
    return kept


def test_rocm_s_allocator_is_asked_again(gpu, hip):
    errors = iter([INVALID])
    gpu.refuse = lambda _: next(errors, 0)
    assert buffer.open_buffer(SIZE, **ON_A_GPU).data_ptr() == ctypes.addressof(hip[0])


def test_rocm_s_allocator_gets_the_blame_for_a_size_only_if_it_takes_another(gpu, hip):
    gpu.refuse = lambda size: NO_MEMORY * (size > mmap.PAGESIZE)
    with pytest.raises(ConfigError, match=r"allocate .*error 2: out of memory\); lower option"):
        buffer.open_buffer(SIZE, **ON_A_GPU)
    gpu.refuse = lambda _: NOT_SUPPORTED
    assert page_locks.is_pageable(buffer.open_buffer(SIZE, **ON_A_GPU))


@pytest.mark.mori  # Only that profile has PyTorch for a GPU.
@pytest.mark.skipif(not torch.backends.cuda.is_built(), reason="needs PyTorch for a GPU")
@pytest.mark.parametrize(
    "name", ["GetLastError", "ThreadExchangeStreamCaptureMode", "DeviceGetAttribute"]
)
def test_pytorch_links_to_each_function_that_it_does_not_bind(name):
    assert hasattr(page_locks.linked_runtime(), ("hip" if torch.version.hip else "cuda") + name)
