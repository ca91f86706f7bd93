# SPDX-License-Identifier: Apache-2.0
"""How a rank on a GPU changes to a new server's pool while its model runs."""

import mmap
import threading
from types import SimpleNamespace

import pytest
import torch
from locked_ranks import KEYS, LockedRank, open_gpu
from shared_rig import Host
from waiting import PATIENCE_S, until

from umbp.backends.copying import page_locks
from umbp.backends.host import buffer
from umbp.backends.sharing.options import SharedOptions
from umbp.errors import ConfigError

pytestmark = pytest.mark.slow

PAGE, PIECES = mmap.PAGESIZE, 8
GLOBAL, RELAXED = 0, 2


class Driver:
    """Notes the calls for pieces, and the pauses. Each call takes one second of its own clock."""

    def __init__(self, gpu, monkeypatch):
        self.calls, self.modes, self.clock_s = [], set(), 0
        self.sees_host_addresses = True
        self.on_register = lambda: None
        self._thread = threading.local()
        register, unregister = gpu.cudaHostRegister, gpu.cudaHostUnregister

        def note(name, size):
            if size <= PIECES * PAGE:
                self.calls.append((name, size))
                self.modes.add(self.mode)
                self.clock_s += 1

        def noted_register(address, size, flags):
            note("lock", size)
            self.on_register()
            return register(address, size, flags)

        def noted_unregister(address):
            note("unlock", gpu.page_locked[address])
            unregister(address)

        gpu.cudaHostRegister, gpu.cudaHostUnregister = noted_register, noted_unregister
        monkeypatch.setattr(page_locks, "linked_runtime", lambda: self)
        clock = SimpleNamespace(monotonic=lambda: self.clock_s, sleep=lambda _: None)
        for module in (buffer, page_locks):
            monkeypatch.setattr(module, "time", clock)

    @property
    def mode(self):
        return getattr(self._thread, "mode", GLOBAL)

    def cudaThreadExchangeStreamCaptureMode(self, mode):  # noqa: N802 - the driver's name
        self._thread.mode, mode._obj.value = mode._obj.value, self.mode

    def cudaDeviceGetAttribute(self, answer, attribute, _device):  # noqa: N802 - the driver's name
        assert attribute == 91  # cudaDevAttrCanUseHostPointerForRegisteredMem
        answer._obj.value = self.sees_host_addresses

    def note_pauses(self, rank):
        closed = rank.pool._member._is_closed

        def wait(seconds):
            self.calls += [("pause", seconds)] * (seconds >= 1)
            return threading.Event.wait(closed, 0 if seconds >= 1 else seconds)

        closed.wait = wait


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.setattr("umbp.backends.sharing.pool._STAND_IN_BYTES", 2 * PIECES * PAGE)
    monkeypatch.setattr("umbp.backends.copying.device_layers._SAMPLE_BYTES", 16 * PIECES * PAGE)
    return open_gpu(monkeypatch)


@pytest.fixture
def driver(gpu, monkeypatch):
    return Driver(gpu, monkeypatch)


@pytest.fixture
def host(driver):
    with Host() as host:
        yield host


def join(host, gpu):
    options = SharedOptions(address=str(host.address), capacity_bytes=PIECES * PAGE)
    return host.enter_context(LockedRank(gpu, "shared", options))


def restart(host, rank):
    old = rank.pool._session
    host.kill()
    until(lambda: rank.pool._session not in (None, old))


def test_a_rank_pauses_as_long_as_its_calls_took_only_while_its_model_may_run(host, gpu, driver):
    rank = join(host, gpu)
    assert (driver.calls, driver.mode) == ([("lock", PAGE)] * PIECES, GLOBAL)
    driver.calls.clear()
    driver.note_pauses(rank)
    restart(host, rank)
    unlocks = [("unlock", PAGE), ("unlock", PAGE), ("pause", 2)] * (PIECES // 2)
    assert driver.calls == unlocks + [("lock", PAGE), ("pause", 1)] * PIECES
    objects = rank.store()
    assert rank.load() == rank.load_in_stages() == objects


def test_the_old_pool_does_not_wait_for_a_step_of_the_model_for_each_piece(gpu, driver):
    """NVIDIA's driver unregisters memory only when the GPU has done all its queued work."""
    pool = buffer.open_buffer(PIECES * PAGE, device_type="cuda", is_replaceable=True)
    unregister, queued, pauses = gpu.cudaHostUnregister, [10], []

    def after_queued_work(address):
        driver.clock_s += queued.pop() if queued else 0
        unregister(address)

    gpu.cudaHostUnregister = after_queued_work
    buffer.release(pool, lambda seconds: (pauses.append(seconds), queued.append(10)))
    assert (pauses, gpu.page_locked) == ([10 + PIECES], {})


def test_a_new_pool_that_the_driver_refuses_halfway_is_given_back_with_pauses(gpu, driver):
    gpu.refuse = lambda _: 2 * (len(gpu.page_locked) == PIECES // 2)

    def pause(seconds):
        driver.calls.append(("pause", seconds))

    with pytest.raises(ConfigError, match="out of memory"):
        buffer.open_buffer(PIECES * PAGE, device_type="cuda", is_replaceable=True, pause=pause)
    assert driver.calls[-6:] == [("unlock", PAGE), ("unlock", PAGE), ("pause", 2)] * 2
    assert not gpu.page_locked


def test_no_call_of_a_rejoin_can_break_the_capture_of_a_graph(host, gpu, driver, monkeypatch):
    rank, zeros = join(host, gpu), torch.zeros
    driver.note_pauses(rank)
    allocations = []

    def allocate(*given, **named):
        allocations.append(driver.mode)
        return zeros(*given, **named)

    monkeypatch.setattr(torch, "zeros", allocate)
    restart(host, rank)
    assert driver.modes == set(allocations) == {RELAXED}


def test_a_rank_that_closes_during_a_rejoin_locks_no_more(host, gpu, driver):
    rank, has_begun = join(host, gpu), threading.Event()
    member = rank.pool._member
    driver.note_pauses(rank)
    driver.on_register = lambda: (has_begun.set(), until(member._is_closed.is_set))
    driver.calls.clear()
    host.kill()
    assert has_begun.wait(PATIENCE_S)
    rank.pool.close(PATIENCE_S)
    assert not member._thread.is_alive()
    assert driver.calls.count(("lock", PAGE)) == 1
    assert PAGE not in gpu.page_locked.values()


@pytest.mark.parametrize("platform", ["ROCm", "WSL2"])
def test_pieces_stay_whole_where_the_gpu_may_see_each_elsewhere(
    host, gpu, driver, monkeypatch, platform
):
    driver.sees_host_addresses = platform != "WSL2"
    monkeypatch.setattr(torch.version, "hip", "7.2" if platform == "ROCm" else None)
    join(host, gpu)
    assert driver.calls == [("lock", PIECES * PAGE)]


@pytest.mark.parametrize("fault", ["is refused", "is seen in parts"])
def test_no_kernel_reads_a_new_pool_that(host, gpu, driver, caplog, fault):
    rank, register = join(host, gpu), gpu.cudaHostRegister
    driver.note_pauses(rank)

    def scatter(address, size, flags):
        gpu.seen_instead[address] = torch.zeros(2 * size, dtype=torch.uint8)
        return register(address, size, flags)

    if fault == "is refused":
        gpu.refuse, gpu.require_page_locked = lambda _: 801, lambda _: None
    else:
        gpu.cudaHostRegister = scatter
    restart(host, rank)
    objects = rank.store()
    assert rank.load() == objects is not None
    assert rank.pin([(0, KEYS)]) is None
    assert caplog.text.count("overlap with compute") == 1
