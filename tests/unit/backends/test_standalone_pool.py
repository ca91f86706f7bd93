# SPDX-License-Identifier: Apache-2.0
"""What a job of the standalone pool ends in, by what the link and the client say. Needs no MORI."""

import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs
import pytest

from umbp.backends import standalone
from umbp.backends.base import (
    JobResult,
    SchedulerSite,
    TransferJob,
    TransferOutcome,
    TransferPart,
    WorkerSite,
)
from umbp.backends.block_access import BlockAccess
from umbp.backends.job_runner import TransferKind
from umbp.backends.mori.client import Moved
from umbp.backends.mori.columns import group_columns
from umbp.backends.mori.server import facts
from umbp.backends.mori.server import process as mori_server
from umbp.backends.mori.server.address import ServerAddress
from umbp.backends.mori.server.options import StandaloneOptions
from umbp.backends.mori.transfers import DirectTransfers
from umbp.backends.standalone import StandaloneBackend, StandalonePool
from umbp.errors import BackendUnavailable, ConfigError
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

ADDRESS = "unix:///run/umbp/s.grpc.sock"
ALL = (0, 1)
GONE = BackendUnavailable("no server listens")


@attrs.define
class FakeLink:
    """Gives out a client whose calls fail for these objects, or raises, in this order."""

    script: list[Sequence[int] | BackendUnavailable]
    may_do_better: bool = True
    checks: int = 0
    is_to_prepare: bool = False
    current: None = None

    def prepare_again(self) -> None:
        self.is_to_prepare = True

    def client(self) -> Any:
        step = self.script.pop(0)
        if isinstance(step, BackendUnavailable):
            raise step
        return _Linked(_Client(tuple(step)))

    def check_server(self, _: Any) -> bool:
        self.checks += 1
        return self.may_do_better


@attrs.frozen
class _Linked:
    client: Any


@attrs.frozen
class _Client:
    failed: tuple[int, ...]

    def names(self, keys: Sequence[bytes], _: int) -> list[str]:
        return [key.hex() for key in keys]

    def load(self, names: Sequence[str], *_: Any) -> Moved:
        return Moved(len(names) - len(self.failed), self.failed)

    store = load


def site(device_type: str = "cpu") -> WorkerSite:
    return WorkerSite(
        rank=0,
        rank_count=1,
        device_type=device_type,
        device_index=None,
        instance="test",
        transfer_timeout_ms=1000,
    )


def run(link: FakeLink, kind: TransferKind = TransferKind.LOAD) -> JobResult:
    """Runs a job of two objects."""
    pool: Any = StandalonePool(StandaloneOptions(address=ADDRESS), site(), library=None)  # type: ignore[arg-type]
    kv = make_kv_memory(KVShape.LBH, [GroupShape(1, (64,))], block_count=2)
    pool._columns = group_columns(kv.memory)
    pool._transfers = DirectTransfers(kv.memory, pool._columns)
    pool._link = link
    pool._runner.access = lambda *_: BlockAccess()
    result: JobResult = pool._run(kind, TransferJob(1, (TransferPart(0, [b"a", b"b"], ALL),), 0.0))
    return result


@pytest.mark.parametrize("kind", TransferKind)
@pytest.mark.parametrize(
    ("script", "outcome", "checks"),
    [
        ([()], TransferOutcome.DONE, 0),
        ([(1,)], TransferOutcome.FAILED, 0),
        ([GONE], TransferOutcome.NOT_ATTEMPTED, 0),
        ([ALL, ()], TransferOutcome.DONE, 1),
        ([ALL, (0,)], TransferOutcome.FAILED, 1),
        # Bytes may have moved, so it was attempted.
        ([ALL, GONE], TransferOutcome.FAILED, 1),
    ],
)
def test_a_job_in_which_nothing_succeeded_is_tried_once_more(
    script: list[Any], outcome: TransferOutcome, checks: int, kind: TransferKind
) -> None:
    link = FakeLink(list(script))
    assert run(link, kind).outcome is outcome
    assert (link.script, link.checks) == ([], checks)


def test_a_job_is_not_tried_again_where_that_is_of_no_use() -> None:
    assert run(FakeLink([ALL], may_do_better=False)).failed_keys == (b"a", b"b")


def test_kv_memory_moves_while_the_server_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        standalone,
        "open_checked_transfers",
        lambda kv, *_, **__: DirectTransfers(kv, pool._columns),
    )
    options = StandaloneOptions(address=ADDRESS)
    pool: Any = StandalonePool(options, site(), library=None)  # type: ignore[arg-type]
    kv = make_kv_memory(KVShape.LBH, [GroupShape(1, (64,))], block_count=2)
    pool._columns = group_columns(kv.memory)
    pool._transfers = DirectTransfers(kv.memory, pool._columns)
    pool._link = link = FakeLink([()])
    pool._runner.access = lambda *_: BlockAccess()
    pool.unregister()
    pool.register(kv.memory)
    assert link.is_to_prepare
    job = TransferJob(1, (TransferPart(0, [b"a", b"b"], ALL),), 0.0)
    assert pool._run(TransferKind.LOAD, job).outcome is TransferOutcome.DONE


def test_other_devices_are_refused_before_anything_is_loaded() -> None:
    with pytest.raises(ConfigError, match="cannot copy KV on device type 'xpu'"):
        StandaloneBackend.open_worker(StandaloneOptions(address=ADDRESS), site("xpu"))


def test_a_lookup_whose_server_answers_too_late_keeps_no_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    may_connect, is_closed = threading.Event(), threading.Event()

    class LateLink:
        def __init__(self, *_: Any) -> None:
            pass

        def client(self) -> None:
            may_connect.wait()

        def close(self) -> None:
            is_closed.set()

    monkeypatch.setattr(standalone, "load_mori", lambda _: None)
    monkeypatch.setattr(standalone, "_find_server", lambda _: ADDRESS)
    monkeypatch.setattr(standalone, "MoriLink", LateLink)
    options = StandaloneOptions(address=ADDRESS, startup_timeout_ms=100)
    with pytest.raises(BackendUnavailable, match="did not answer within"):
        StandaloneBackend.open_lookup(options, SchedulerSite(bytes(16), 1, "test", 100))
    may_connect.set()
    assert is_closed.is_set()


def test_the_lease_of_a_server_is_read_from_its_environment(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    address = ServerAddress(Path("/run/umbp/s.grpc.sock"))
    content = {"lease": b"A=1\0UMBP_DRAM_READ_LEASE_MS=70\0", "zero": b"UMBP_DRAM_READ_LEASE_MS=0"}
    answers = []
    for process in ("lease", "zero", "none", 0, None):
        (tmp_path / "environ").write_bytes(content.get(str(process), b"B=2\0"))
        (tmp_path / "comm").write_text("another program")
        monkeypatch.setattr(ServerAddress, "listener", lambda _, process=process: process)
        monkeypatch.setattr(facts, "Path", lambda *_: tmp_path)
        answers.append(mori_server.server_read_lease_ms(address))
    assert answers == [70, 500, 500, None, None]


def test_the_shares_of_the_ranks_add_up_to_the_pool() -> None:
    options = StandaloneOptions(address=ADDRESS, capacity_bytes=1 << 30)
    sites = [attrs.evolve(site(), rank=rank, rank_count=6) for rank in range(6)]
    pools = [StandalonePool(options, one, library=None) for one in sites]  # type: ignore[arg-type]
    assert sum(pool.stats().capacity_bytes for pool in pools) == 1 << 30


@pytest.mark.parametrize(
    ("variables", "size"),
    [
        ({}, 1000),
        ({"UMBP_DISTRIBUTED_MEDIUM": "DRAM"}, 1000),
        ({"UMBP_DISTRIBUTED_MEDIUM": "SSD"}, 0),
        ({"UMBP_BACKEND_POLICY": "tiers.json"}, 0),
        ({"UMBP_DRAM_CAPACITY": "8GiB"}, 0),
    ],
)
def test_only_a_plain_pool_has_a_known_size(monkeypatch, variables, size):
    found = {"UMBP_DRAM_CAPACITY": "1000"} | variables
    monkeypatch.setattr(facts, "server_variables", lambda _: found)
    address = ServerAddress(Path("/run/umbp/s.grpc.sock"))
    assert facts.ServerFacts.read(address).capacity_bytes == size
