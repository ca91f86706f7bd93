# SPDX-License-Identifier: Apache-2.0
"""The ``WorkerPool`` of backend ``shared``. It gives each job to the session of the moment."""

import logging
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Final

import attrs

from umbp.backends.base import (
    JobResult,
    KVMemory,
    PoolStats,
    Prefix,
    TransferJob,
    TransferOutcome,
    WorkerPool,
    WorkerSite,
)
from umbp.backends.copying.host import Copier
from umbp.backends.copying.layers import LayerCopier, open_layer_copier
from umbp.backends.host.options import PoolOptions
from umbp.backends.host.pool import open_copier, sampler
from umbp.backends.job_runner import NOTICES
from umbp.backends.layered import GroupKeys, PinnedObjects, PinObjects
from umbp.backends.shared_epoch import EpochStart
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.launch import start_server
from umbp.backends.sharing.member import Member
from umbp.backends.sharing.messages import REST_S, VERSION, Join, Layout, Place
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.session import Session
from umbp.backends.sharing.settings import PoolSettings
from umbp.backends.sharing.tally import PoolTally
from umbp.errors import BackendError, BackendUnavailable, UsageError
from umbp.machine import limits

if TYPE_CHECKING:
    from umbp.backends.copying.page_locks import Pause

logger = logging.getLogger(__name__)

_STAND_IN_BYTES: Final = 64 << 10
_NO_SERVER: Final = "the pool's server is gone, or does not answer"


class SharedPool(WorkerPool):
    """A rank's ``WorkerPool`` in a server's memory, which joins the next server if that one ends.

    It first joins in ``register``, because the server's address follows from the namespace. The
    copiers are made once, over a stand-in for the pool. So a new server needs no new memory on the
    GPU, where vLLM has left none.
    """

    def __init__(self, options: SharedOptions, site: WorkerSite) -> None:
        self._options = options
        self._site = site
        self._name = f"{secrets.token_hex(8)}/"
        self._own = b""
        self._earlier: tuple[bytes, ...] = ()
        settings = options.server_settings()
        self._expects_disk = bool(settings and settings.below)
        self._tally = PoolTally(has_disk=self._expects_disk)
        self._member: Member | None = None
        self._is_closed = False
        self._jobs: dict[int, Session | None] = {}
        self._refused: list[JobResult] = []
        # The member's thread prepares new sessions, so these change only under the lock.
        self._lock = threading.Lock()
        self._newest: Session | None = None
        self._memory: KVMemory | None = None
        self._copier: Copier | None = None
        self._layers: LayerCopier | None = None

    def adopt_namespaces(self, own: bytes, earlier: Sequence[bytes]) -> None:
        self._own, self._earlier = own, tuple(earlier)

    def register(self, memory: KVMemory) -> None:
        if self._memory is not None:
            raise BackendError("KV memory is already registered")
        if self._is_closed:
            raise BackendError("the pool is closed")
        stand_in = sampler(memory, in_file=True)(_STAND_IN_BYTES)
        copier = open_copier(memory, stand_in, self._options.transfer_threads)
        with self._lock:
            self._memory, self._copier = memory, copier
            if self._newest is not None:
                self._prepare(self._newest)
        if self._member is None:
            try:
                self._member = self._join(memory)
            except BaseException:
                self._memory = self._copier = None
                raise

    def unregister(self) -> None:
        with self._lock:
            self._memory = self._copier = None
            if self._newest is not None:
                self._newest.unregister()

    def open_pins(self) -> PinObjects | None:
        if self._memory is None:
            raise BackendError("no KV memory is registered")
        like_pool = sampler(self._memory, in_file=True)
        stand_in = like_pool(_STAND_IN_BYTES)
        layers = open_layer_copier(self._memory, stand_in, limits.PIECE_BYTES, like_pool)
        if layers is None:
            return None
        with self._lock:
            self._layers = layers
            if self._newest is not None:
                self._newest.allow_pins(layers)
        return self._pin

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return self._require_session().contains(keys)

    def tiers_of(self, keys: Sequence[bytes]) -> bytes:
        return self._require_session().tiers_of(keys)

    def only_on_disk(self, keys: Sequence[bytes]) -> list[bool]:
        return self._require_session().only_on_disk(keys)

    def load(self, job: TransferJob) -> None:
        self._submit(Session.load, job)

    def store(self, job: TransferJob) -> None:
        self._submit(Session.store, job)

    def poll(self) -> list[JobResult]:
        results, self._refused = self._refused, []
        for session in filter(None, set(self._jobs.values())):
            results += session.poll()
        for result in results:
            if result.outcome not in NOTICES:
                del self._jobs[result.job_id]
        return results

    def wait(self, timeout_s: float) -> None:
        if (session := self._session) is None:
            super().wait(timeout_s)
        elif not self._refused:
            session.wait(timeout_s)

    def cancel(self, job_id: int) -> None:
        if (session := self._jobs.get(job_id)) is not None:
            session.cancel(job_id)

    def refresh(self, prefix: Prefix) -> Future[Sequence[bool]] | None:
        if (session := self._session) is None:
            return None
        return session.refresh(attrs.evolve(prefix, prefix_id=self._name + prefix.prefix_id))

    def enter_epoch(self, start: EpochStart) -> None:
        """Tells the server, at the next poll, of this engine's new epoch. See ``FollowsEpochs``."""
        if self._member is not None:
            self._member.enter_epoch(start)

    def drop_epoch(self, epoch: int) -> None:
        if self._member is not None:
            self._member.drop_epoch(epoch)

    def take_evictions(self) -> list[bytes]:
        return self._member.take_evictions() if self._member is not None else []

    def stats(self) -> PoolStats:
        return self._tally.stats

    def share_gauges(self, gauges: Mapping[str, int]) -> dict[str, int]:
        """Returns the pool's gauges, less what other engines show. See ``SharesGauges``."""
        has_rested = time.monotonic() > self._tally.reported_s + REST_S
        own = self._tally.share_gauges(gauges)
        if has_rested and self._member is not None:
            self._member.poll_soon()  # The reporter may rest, and this request may be short.
        return own

    def close(self, timeout_s: float) -> None:
        self._is_closed = True
        if self._member is not None:
            self._member.close(timeout_s)
        with self._lock:
            self._newest = self._memory = self._copier = self._layers = None

    @property
    def _session(self) -> Session | None:
        return self._member.working_session if self._member is not None else None

    def _require_session(self) -> Session:
        if (session := self._session) is None:
            raise BackendUnavailable(_NO_SERVER)
        return session

    def _submit(self, start: Callable[[Session, TransferJob], None], job: TransferJob) -> None:
        if job.job_id in self._jobs:
            raise UsageError(f"job {job.job_id} is already waiting or running")
        if (session := self._session) is not None:
            start(session, job)
        else:
            reason = "closed" if self._is_closed else _NO_SERVER
            self._refused.append(
                JobResult(job.job_id, TransferOutcome.NOT_ATTEMPTED, reason=reason)
            )
        self._jobs[job.job_id] = session

    def _pin(self, parts: GroupKeys) -> PinnedObjects | None:
        session = self._session
        return session.pin(parts) if session is not None else None

    def _own_settings(self, address: Address) -> PoolSettings | None:
        """Returns what a new server would get. A running one's size replaces umbp's choice."""
        own, runs = self._options.own_settings(), address.listener() is not None
        if own and self._site.has_chosen_size and runs and (found := PoolSettings.read(address)):
            return attrs.evolve(own, capacity_bytes=found.capacity_bytes)
        return own

    def _join(self, memory: KVMemory) -> Member:
        site, address = self._site, self._options.address_for(memory.namespace)
        own = self._own_settings(address)
        join = Join(
            version=VERSION,
            name=self._name,
            since_ns=time.time_ns(),
            namespace=self._own or memory.namespace,
            earlier=self._earlier,
            rank=site.rank,
            layout=Layout.of(site),
            object_sizes=tuple(one.object_bytes for one in memory.layouts),
            has_gpu=site.device_type != "cpu",
        )
        start = partial(start_server, address, own, self._options.epoch_path) if own else None
        member = Member(address, start, join, partial(self._open_session, address), self._tally)
        own, found = self._own_settings(address), PoolSettings.read(address)
        if own and found and not site.rank and found != own:
            logger.warning(
                "the server at %s has %s, and keeps the settings that it was started with; this "
                "engine's options apply only after all its engines have ended",
                address,
                found,
            )
        return member

    def _open_session(
        self, address: Address, place: Place, pause: "Pause | None" = None
    ) -> Session:
        options, site = self._options, self._site
        lanes = PoolOptions(
            transfer_threads=options.transfer_threads, queue_limit=options.queue_limit
        )
        path = address.beside(site.pool.ranks[0])
        if place.has_disk and not (self._expects_disk or site.rank):
            logger.warning(
                "the server at %s has got a disk; this engine uses it, but until it restarts, it "
                "reads from it even if prefill would be faster",
                address,
            )
        session = Session(path, place, lanes, site, self._tally, pause=pause)
        try:
            with self._lock:
                self._prepare(session)
                self._newest = session
        except BaseException:
            session.end(0.0, pause)
            raise
        return session

    def _prepare(self, session: Session) -> None:
        if self._memory is not None and self._copier is not None:
            session.use(self._memory, self._copier)
            if self._layers is not None:
                session.allow_pins(self._layers)
