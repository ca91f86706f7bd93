# SPDX-License-Identifier: Apache-2.0
"""Functions that tests run in a peer, which is a node of the distributed backend or a client."""

import contextlib
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from masters import Master
from peer_calls import NAMESPACE, keep_lookup, keep_pool, lookup, pool, site, store
from peer_process import PATIENCE_S
from waiting import until

from umbp.backends.base import LookupAnswer, LookupQuestion, SchedulerSite
from umbp.backends.distributed import DistributedBackend, DistributedPool
from umbp.backends.mori.client import MoriClient
from umbp.backends.mori.library import load_mori
from umbp.backends.mori.lookup import MoriLookup
from umbp.backends.mori.master.node import READ_LEASE_MS
from umbp.backends.mori.master.options import DistributedOptions
from umbp.errors import BackendUnavailable
from umbp.testing.conformance import CHECKS, Harness, PoolCase
from umbp.testing.conformance_rig import SMALL
from umbp.testing.conformance_room import check_eviction_under_load


def mori_problem() -> str | None:
    """Says why MORI cannot be loaded."""
    try:
        DistributedBackend.check_available()
    except BackendUnavailable as error:
        return str(error)
    return None


def mori_version() -> str:
    return load_mori().version


def open_pool(
    options: Mapping[str, Any], transfer_timeout_ms: int = int(PATIENCE_S * 1000)
) -> None:
    """Opens and registers this process's pool."""
    keep_pool(
        DistributedBackend.open_worker(DistributedOptions(**options), site(transfer_timeout_ms))
    )


def open_lookup(options: Mapping[str, Any], *, timeout_ms: int = 10_000, ranks: int = 1) -> None:
    keep_lookup(
        DistributedBackend.open_lookup(
            DistributedOptions(**options), SchedulerSite(NAMESPACE, ranks, "test", timeout_ms)
        )
    )


def epoch_after_a_reset(options: Mapping[str, Any]) -> int:
    """Resets one engine, and returns the epoch in which the next one starts."""
    given = DistributedOptions(**options)
    DistributedBackend.record_resets(given, NAMESPACE).advance()
    return DistributedBackend.record_resets(given, NAMESPACE).current()


def opening_error(
    options: Mapping[str, Any], opening: Callable[..., None] = open_pool
) -> tuple[str, str, float]:
    """Returns how opening fails: the error's class and message, and after how long."""
    begun_s = time.monotonic()
    try:
        opening(options)
    except Exception as error:
        return type(error).__name__, str(error), time.monotonic() - begun_s
    raise AssertionError("it opened")


def capacity_bytes() -> int:
    """Returns how large the pool is."""
    size: int = pool().stats().capacity_bytes
    return size


def reports_after_a_refused_store() -> int:
    """Returns how often the node reports to the master if MORI refuses all puts of a store."""
    with (
        mock.patch.object(MoriClient, "_put", side_effect=lambda *given: given[-1]),
        mock.patch.object(MoriClient, "publish") as publish,
    ):
        assert store({"a": 0}).failed_keys
    return publish.call_count


def until_marked() -> None:
    """Waits until the node can notice that its master has forgotten it."""
    until(lambda: pool()._master.has_marker(pool()._identity))


def breaker_counters() -> dict[str, int]:
    return lookup().counters()


# ---------------------------------------------------------------- conformance


class _UpToDate:
    """A lookup client that first waits until the master knows all earlier stores.

    A node reports a store to the master from another thread, so for a moment a lookup may miss. The
    checks do not allow that. Before each question, every pool therefore stores a marker, and the
    client waits until the master knows it.
    """

    def __init__(self, client: MoriLookup, pools: list[DistributedPool]) -> None:
        self._client = client
        self._pools = pools
        self._markers = 0

    def ask(self, question: LookupQuestion) -> LookupAnswer | None:
        with contextlib.suppress(BackendUnavailable):  # Of a closed client.
            self._await_markers()
        return self._client.ask(question)

    def _await_markers(self) -> None:
        for node in self._pools:
            opened = node._opened
            if opened is None:
                continue
            self._markers += 1
            name = [f"marker-{self._markers}"]
            opened.client.store(name, opened.columns[SMALL], np.array([0]))
            opened.client.publish()
            asking = self._client._link.client().client
            give_up_s = time.monotonic() + PATIENCE_S
            while not all(asking.contains(name)):
                assert time.monotonic() < give_up_s, "the master does not hear of an object"

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def start_master(log_path: Path) -> Master:
    master = Master(log_path)
    master.start()
    return master


def conform(
    check: Callable[..., None],
    folder: str,
    start: Callable[[Path], Master] = start_master,
    pool_type: type[DistributedPool] = DistributedPool,
    **more: Any,
) -> None:
    """Runs a check of the conformance suite. Each pool of a rank 0 gets a master of its own.

    Args:
        check: The check.
        folder: For logs.
        start: Starts a master with a log.
        pool_type: What pools are made.
        more: Further options of the pools.
    """
    masters: list[Master] = []
    pools: list[DistributedPool] = []
    # On a busy machine, a load may take longer than the lease and then fails. Only one check needs
    # objects that can be evicted soon after a load.
    is_short = check is check_eviction_under_load
    lease_ms = READ_LEASE_MS if is_short else int(PATIENCE_S * 1000)
    library = load_mori(default_read_lease_ms=lease_ms)

    def open_case(case: PoolCase) -> DistributedPool:
        if case.site.rank == 0:
            masters.append(start(Path(folder) / f"{len(masters)}.log"))
            pools.clear()
        options = {
            **masters[-1].options,
            "capacity_bytes": case.capacity_bytes,
            "queue_limit": case.queue_limit,
            "transfer_threads": case.transfer_threads,
            **more,
        }
        parsed = DistributedOptions(**options)
        pools.append(pool_type(parsed, case.site, options["capacity_bytes"], library))
        return pools[-1]

    def open_client(where: SchedulerSite) -> Any:
        options = DistributedOptions(**masters[-1].options | more)
        return _UpToDate(DistributedBackend.open_lookup(options, where), pools)

    try:
        check(open_case if check in CHECKS else Harness(open_case, open_client), PATIENCE_S)
    finally:
        for master in masters:
            master.end()
