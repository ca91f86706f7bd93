# SPDX-License-Identifier: Apache-2.0
"""The memory of a pool is as large as asked for, and goes back with its last view."""

import contextlib
import ctypes
import errno
import gc
import mmap
import os
import re
from pathlib import Path

import pytest
import torch
from mapped_memory import resident_bytes

from umbp.backends.cache.memory_file import create_memory_file
from umbp.backends.host.buffer import open_buffer, open_sample
from umbp.errors import ConfigError

SIZE = 32 << 20
PAGE_OUT = 21  # madvise(2)


@pytest.mark.parametrize("prefault", [False, True])
def test_memory_is_taken_when_asked_for_and_given_back_with_its_last_view(prefault):
    gc.collect()
    before = resident_bytes()
    buffer = open_buffer(SIZE, prefault=prefault)
    assert buffer.numel() == SIZE
    assert buffer.data_ptr() % mmap.PAGESIZE == 0
    assert (resident_bytes() - before > SIZE * 0.9) == prefault
    buffer.fill_(1)
    assert resident_bytes() - before > SIZE * 0.9
    part = buffer[:1]
    del buffer
    assert resident_bytes() - before > SIZE * 0.9
    del part
    assert resident_bytes() - before < SIZE * 0.1


def mapping_flags(address):
    """Returns the kernel's flags of the mapping at an address, or None if there is none."""
    text = Path("/proc/self/smaps").read_text()
    for first, last, flags in re.findall(r"(?ms)^(\w+)-(\w+) .*?^VmFlags:(.*?)$", text):
        if int(first, 16) <= address < int(last, 16):
            return flags.split()
    return None


class FakeRuntime:
    def __init__(self):
        self.limit_bytes = SIZE
        self.registered = {}
        self.were_mapped = []

    def cudaHostRegister(self, address, size, _):  # noqa: N802
        if sum(self.registered.values()) + size > self.limit_bytes:
            return 2
        self.registered[address] = size
        return 0

    def cudaHostUnregister(self, address):  # noqa: N802
        del self.registered[address]
        self.were_mapped.append(mapping_flags(address) is not None)


@pytest.fixture
def runtime(monkeypatch):
    fake = FakeRuntime()
    monkeypatch.setattr(torch.cuda, "cudart", lambda: fake)
    monkeypatch.setattr(torch.cuda, "device", lambda index: contextlib.nullcontext())
    monkeypatch.setattr("umbp.machine.limits.PIECE_BYTES", 12 << 20)
    monkeypatch.setattr("umbp.backends.copying.page_locks._RETRY_PAUSES_S", (0,))
    return fake


@pytest.fixture
def shared_file():
    file = create_memory_file("pool")
    os.ftruncate(file, SIZE)
    yield Path(f"/proc/self/fd/{file}")
    os.close(file)


def test_a_gpu_s_pool_is_registered_in_pieces_and_unregistered_before_it_is_freed(runtime):
    buffer = open_buffer(SIZE, device_type="cuda", device_index=0)
    pieces = {at - buffer.data_ptr(): size for at, size in runtime.registered.items()}
    assert pieces == {0: 12 << 20, 12 << 20: 12 << 20, 24 << 20: 8 << 20}
    del buffer
    assert runtime.were_mapped == [True] * 3


@pytest.mark.parametrize("in_file", [False, True])
def test_a_sample_is_mapped_and_registered_like_its_pool(runtime, in_file):
    sample = open_sample(1 << 16, in_file=in_file, device_type="cuda", device_index=0)
    assert runtime.registered == {sample.data_ptr(): 1 << 16}
    assert ("sh" in mapping_flags(sample.data_ptr())) == in_file


def test_a_pool_is_registered_and_unregistered_on_its_own_gpu(runtime, monkeypatch):
    entered = []
    monkeypatch.setattr(torch.cuda, "device", lambda at: contextlib.nullcontext(entered.append(at)))
    open_buffer(1 << 20, device_type="cuda", device_index=3)
    assert (entered, runtime.registered) == ([3, 3], {})


def test_a_long_start_logs_its_progress(runtime, monkeypatch, caplog):
    monkeypatch.setattr("umbp.backends.host.buffer._PROGRESS_S", 0)
    caplog.set_level("INFO", "umbp")
    open_buffer(SIZE, device_type="cuda", device_index=0)
    assert re.findall(r"(\d+) MiB of 32 MiB", caplog.text) == ["12", "24", "32"]


def test_a_shared_pool_that_the_driver_refuses_names_the_way_out(runtime, shared_file):
    runtime.limit_bytes = SIZE - 1
    with pytest.raises(ConfigError, match=r"after the first 24 MiB.*dedup_tp_replicated_kv"):
        open_buffer(SIZE, device_type="cuda", device_index=0, file=shared_file)
    gc.collect()
    assert not runtime.registered


@pytest.mark.parametrize("page_bytes", sorted({mmap.PAGESIZE, 64 << 10}))
def test_touching_shared_memory_allocates_it_and_keeps_its_content(
    shared_file, page_bytes, monkeypatch
):
    monkeypatch.setattr(mmap, "PAGESIZE", page_bytes)
    first = open_buffer(SIZE, file=shared_file)
    first[0] = 7
    second = open_buffer(SIZE - 100, file=shared_file, prefault=True)
    # As if memory were short: the kernel drops the pages that have only been read.
    address = ctypes.c_void_p(second.data_ptr())
    assert ctypes.CDLL(None).madvise(address, ctypes.c_size_t(SIZE), PAGE_OUT) == 0
    assert second[0] == 7
    assert shared_file.stat().st_blocks * 512 >= SIZE


def test_a_kernel_that_cannot_populate_memory_has_it_read(shared_file, monkeypatch):
    monkeypatch.setattr("umbp.backends.cache.memory_file._POPULATE_WRITE", -1)
    open_buffer(SIZE, file=shared_file)[0] = 7
    second = open_buffer(SIZE, file=shared_file, prefault=True)
    assert second[0] == 7
    assert shared_file.stat().st_blocks * 512 > SIZE / 2  # The kernel may take pages back.


def test_a_pool_asks_for_huge_pages_and_stays_out_of_core_dumps(shared_file):
    for buffer in (open_buffer(SIZE), open_buffer(SIZE, file=shared_file)):
        flags = mapping_flags(buffer.data_ptr())
        assert "dd" in flags
        assert ("hg" in flags) == Path("/sys/kernel/mm/transparent_hugepage").exists()


def in_a_forked_child(read):
    """Returns what a function returns in a forked child: a small number, or minus a signal."""
    child = os.fork()
    if child == 0:
        os._exit(read())
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_a_forked_child_has_the_memory_without_its_content(tmp_path):
    """If the child had nothing there, it would unmap its own new memory with the tensor."""
    private = open_buffer(SIZE)
    private[0] = 7
    assert in_a_forked_child(lambda: int(private[0])) == 0
    file = tmp_path / "pool"
    file.write_bytes(bytes(SIZE))
    shared = open_buffer(SIZE, file=file)
    shared[0] = 7
    assert in_a_forked_child(lambda: int(shared[0])) == 7


def test_a_size_that_cannot_be_had_is_refused():
    with pytest.raises(ConfigError, match="total_capacity_bytes"):
        open_buffer(1 << 62)


def test_a_numa_node_that_is_not_there_is_refused_by_name():
    with pytest.raises(ConfigError, match=r"^option numa_node is 4093, but this machine has \[0"):
        open_buffer(SIZE, numa_node=4093)


def test_missing_libnuma_is_named(monkeypatch, caplog):
    def refuse(name, use_errno):
        raise OSError(f"{name}: cannot open shared object file")

    monkeypatch.setattr(ctypes, "CDLL", refuse)
    assert len(open_buffer(SIZE, numa_node=0)) == SIZE
    assert "install libnuma1" in caplog.text


class FakeLibnuma:
    """Stands for libnuma where it is not installed, and records the call."""

    def __init__(self, status):
        self.status = status
        self.calls = []

    def mbind(self, *arguments):
        self.calls.append(arguments)
        return self.status


def test_the_whole_pool_is_given_the_node_as_preferred(monkeypatch):
    library = FakeLibnuma(0)
    monkeypatch.setattr(ctypes, "CDLL", lambda name, use_errno: library)
    buffer = open_buffer(SIZE, numa_node=0)
    ((address, size, mode, mask, _, flags),) = library.calls
    assert (address.value, size.value) == (buffer.data_ptr(), SIZE)
    assert (mode, list(mask), flags) == (1, [1], 0)


@pytest.mark.parametrize(
    ("number", "cure"), [(errno.EPERM, "SYS_NICE"), (errno.EINVAL, "name another one")]
)
def test_a_node_that_the_system_refuses_is_named(monkeypatch, caplog, number, cure):
    monkeypatch.setattr(ctypes, "CDLL", lambda name, use_errno: FakeLibnuma(-1))
    monkeypatch.setattr(ctypes, "get_errno", lambda: number)
    assert len(open_buffer(SIZE, numa_node=0)) == SIZE
    assert "option numa_node is 0, but has no effect" in caplog.text
    assert cure in caplog.text


@pytest.mark.skipif(not os.path.exists("/proc/self/numa_maps"), reason="the kernel has no NUMA")
def test_the_kernel_takes_the_preference():
    try:
        ctypes.CDLL("libnuma.so.1")
    except OSError:
        pytest.skip("libnuma is not installed")
    buffer = open_buffer(SIZE, numa_node=0)
    with open("/proc/self/numa_maps") as maps:
        policies = dict(line.split()[:2] for line in maps)
    assert policies[f"{buffer.data_ptr():x}"].startswith("prefer")
