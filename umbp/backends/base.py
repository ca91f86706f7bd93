# SPDX-License-Identifier: Apache-2.0
"""The contract between the connector and a backend, which stores KV blocks as objects.

A backend handles keys and bytes, and knows nothing about requests or vLLM. It manages its memory
and evicts objects. It is a class that derives from ``Backend`` or ``SharedBackend``. An entry point
in the group ``umbp.backends`` names this class. A backend has up to two parts:

* ``WorkerPool``, one in each worker process, moves bytes between the GPU KV cache and objects.
* ``LookupClient``, one in the scheduler process, finds objects. Only a ``SharedBackend`` has one.
  For other backends, umbp calls ``WorkerPool.contains`` in every worker.

``umbp.testing.conformance`` checks these rules:

1. An object is atomic. Lookups find it only after all its bytes are stored. A load that cannot fill
   every byte of every block fails as a whole.
2. An object never changes. Storing an existing key changes nothing and succeeds.
3. ``poll`` returns one result for every job given to ``load`` or ``store``, even if the job is
   cancelled or a server is gone. The job may use its GPU blocks until ``poll`` returns this result.
4. ``load``, ``store``, ``poll``, ``cancel``, ``refresh``, ``drop_epoch`` and ``take_evictions``
   never wait for I/O.
5. After ``register``, methods raise only ``BackendError``, or ``UsageError`` for duplicate job ids.

Optional methods and attributes have defaults here. umbp refuses subclasses that misspell them.
"""

import abc
import difflib
import inspect
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from typing import Any, ClassVar, Final, Literal, Protocol, get_args

import attrs

from umbp.backends.layered import PinObjects
from umbp.backends.records import DISK_READ_RATE as DISK_READ_RATE
from umbp.backends.records import DISK_RELIABLE_BYTES as DISK_RELIABLE_BYTES
from umbp.backends.records import FROM_DISK as FROM_DISK
from umbp.backends.records import OF_ALL_ENGINES as OF_ALL_ENGINES
from umbp.backends.records import Arrival as Arrival
from umbp.backends.records import HostSite as HostSite
from umbp.backends.records import Int64Array as Int64Array
from umbp.backends.records import JobResult as JobResult
from umbp.backends.records import KVMemory as KVMemory
from umbp.backends.records import LookupAnswer as LookupAnswer
from umbp.backends.records import LookupPart as LookupPart
from umbp.backends.records import LookupQuestion as LookupQuestion
from umbp.backends.records import MemoryRegion as MemoryRegion
from umbp.backends.records import ObjectLayout as ObjectLayout
from umbp.backends.records import PoolSite as PoolSite
from umbp.backends.records import PoolStats as PoolStats
from umbp.backends.records import Prefix as Prefix
from umbp.backends.records import SchedulerSite as SchedulerSite
from umbp.backends.records import TransferJob as TransferJob
from umbp.backends.records import TransferOutcome as TransferOutcome
from umbp.backends.records import TransferPart as TransferPart
from umbp.backends.records import WorkerSite as WorkerSite
from umbp.errors import UsageError
from umbp.machine.footprint import Footprint as Footprint
from umbp.prefix_use import PrefixUse as PrefixUse

BACKEND_API: Final = 2
"""Version of this contract."""

KVCacheAccess = Literal["IN_PROCESS", "REGISTERS", "EXPORTS_FD", "EXPORTS_FABRIC", "LEGACY_IPC"]
"""How a backend reaches the GPU KV cache. The names are those of vLLM's ``KVCacheAccess``."""

HitSource = Literal["host", "p2p", "disk", "external_unspecified"]
"""Where a backend keeps objects. The values are those of vLLM's ``CacheHitSource``."""

_SIMILAR: Final = 0.8
"""The ``difflib`` similarity to a known name from which an unknown name counts as misspelled."""


class _Contract:
    """Refuses subclasses that misspell an optional name."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        super().__init_subclass__(**keywords)
        contract = [vars(base) for base in cls.__mro__ if base.__module__ == __name__]
        known = {name: value for names in contract for name, value in names.items()}
        # Python itself refuses to instantiate a class that lacks an abstract method.
        optional = [
            name
            for name, value in known.items()
            if not name.startswith("_") and not getattr(value, "__isabstractmethod__", False)
        ]
        for name in vars(cls).keys() - known.keys():
            near = difflib.get_close_matches(name, optional, n=1, cutoff=_SIMILAR)
            if near and not name.startswith("_"):
                raise UsageError(
                    f"{cls.__name__}.{name} is unknown to umbp: rename it to {near[0]}, or to "
                    f"_{name} if it is your own"
                )


class WorkerPool(_Contract, abc.ABC):
    """A worker's part of a backend. Only ``contains`` must be thread-safe."""

    @abc.abstractmethod
    def register(self, memory: KVMemory) -> None:
        """Prepares the GPU KV cache for transfers. umbp calls this before any transfer.

        Raises:
            ConfigError: An option does not fit this memory. For example, the pool is too small for
                one object.
            BackendError: The memory cannot be used.
        """

    @abc.abstractmethod
    def unregister(self) -> None:
        """Releases the GPU KV cache before vLLM unmaps it. All jobs have ended by then.

        Objects stay in the pool, and lookups still find them. umbp may call ``register`` again. The
        memory then has the same layout, but its addresses may have changed.
        """

    @abc.abstractmethod
    def contains(self, keys: Sequence[bytes]) -> Sequence[bool]:
        """Returns, for each key, whether it exists. Thread-safe. Must not affect eviction order."""

    def tiers_of(self, keys: Sequence[bytes]) -> bytes:
        """Answers lookups instead of ``contains`` if ``Backend.has_disk``, with one byte a key.

        0: missing. 1: in memory. ``FROM_DISK``: only on disk, or read from there for the next load.
        """
        return bytes(map(bool, self.contains(keys)))

    def only_on_disk(self, keys: Sequence[bytes]) -> Sequence[bool]:
        """Returns, for keys of one group that are ``FROM_DISK``, whether a load must still read.

        If ``PoolStats.disk`` has ``DISK_READ_RATE``, umbp computes such blocks when that is faster.
        Thread-safe.
        """
        return [False] * len(keys)

    @abc.abstractmethod
    def load(self, job: TransferJob) -> None:
        """Starts a job that copies objects into the GPU KV cache. ``poll`` returns its result."""

    @abc.abstractmethod
    def store(self, job: TransferJob) -> None:
        """Starts a job that copies GPU blocks into objects. ``poll`` returns its result."""

    @abc.abstractmethod
    def poll(self) -> list[JobResult]:
        """Returns the results that are new since the last call.

        A job stalls if it runs longer than ``transfer_timeout_ms``. ``poll`` then returns the
        outcome ``STALLED``, and the engine continues. If the job waits for no server, ``poll``
        raises ``BackendStalled`` at ``WorkerSite.stall_limit_ms``, and the engine stops.
        """

    @abc.abstractmethod
    def cancel(self, job_id: int) -> None:
        """Asks a job to end early. ``poll`` still returns its result. Ignores unknown jobs."""

    def wait(self, timeout_s: float) -> None:
        """Returns after ``timeout_s``, or sooner if a load has ended. Idle workers call this.

        The default implementation sleeps for ``timeout_s``, which is at most a millisecond.
        """
        time.sleep(timeout_s)

    def refresh(self, prefix: Prefix) -> Future[Sequence[bool]] | None:
        """Marks the objects of a prefix as just used. Refreshes take effect in order.

        The result says, for each key, whether it exists. umbp then stores missing blocks again if
        they are in the GPU KV cache. If the pool cannot tell, it returns None or cancels the
        future.
        """
        return None

    def drop_epoch(self, epoch: int) -> None:
        """Frees the objects of an epoch that has ended. See ``umbp.keys.split_prefix``.

        Jobs of this epoch may still run. umbp calls this again after each store of this epoch.
        """

    def open_pins(self) -> PinObjects | None:
        """Prepares loads that overlap with computing, or returns None if the pool has none.

        umbp calls this once, after ``register``. See ``umbp.backends.layered``.
        """
        return None

    def adopt_namespaces(self, own: bytes, earlier: Sequence[bytes]) -> None:
        """Also serves, under keys that begin with ``own``, the objects of ``earlier`` namespaces.

        umbp calls this at most once, before ``register``, with namespaces that
        ``Backend.list_kv_on_disk`` has returned. New objects belong to ``own`` alone. Without this
        method, the engine uses only the first of ``earlier``. Only a pool that is ``FollowsEpochs``
        also gets the longer names of ``umbp.keys.in_other_epoch``.
        """

    def take_evictions(self) -> list[bytes]:
        """Returns keys evicted since the last call. The list may be incomplete."""
        return []

    @abc.abstractmethod
    def stats(self) -> PoolStats:
        """Returns how large and how full the pool is."""

    @abc.abstractmethod
    def close(self, timeout_s: float) -> None:
        """Ends transfers and frees memory, within about ``timeout_s``. May be called again.

        Drops jobs that have not started. If a transfer does not end in time, the memory that this
        transfer uses stays allocated.
        """


def implements(pool: Any, method: str) -> bool:
    """Returns whether a pool, or the pool in a wrapper, has its own code for an optional method."""
    return getattr(type(inspect.unwrap(pool)), method) is not getattr(WorkerPool, method)


class LookupClient(_Contract, abc.ABC):
    """The scheduler's part of a backend. Only one thread uses it. Only ``answers`` may block."""

    @abc.abstractmethod
    def ask(self, question: LookupQuestion) -> LookupAnswer | None:
        """Asks which blocks are stored. Returns None if the answer will come from ``answers``.

        If the lookup fails at once, returns an answer whose ``present`` is None.
        """

    @abc.abstractmethod
    def answers(self, wait_s: float = 0.0) -> list[LookupAnswer]:
        """Returns new answers. If there are none, waits up to ``wait_s`` for the first."""

    @abc.abstractmethod
    def forget(self, question_id: int) -> None:
        """Drops a lookup, so that ``answers`` does not return its answer."""

    def counters(self) -> Mapping[str, int]:
        """Returns counters for the log. Their names begin with ``lookup_``.

        The counters that ``umbp.connector.reporting.metric_table`` lists also become metrics.
        """
        return {}

    @abc.abstractmethod
    def close(self) -> None:
        """Closes connections and frees memory. May be called again."""


class EpochSource(_Contract, abc.ABC):
    """Reads and changes the epoch, a number in every key. Called by one thread per process."""

    @abc.abstractmethod
    def current(self) -> int:
        """Returns the current epoch, from 0 to 2**63 - 1. An epoch that has ended never comes back.

        umbp calls this method in every scheduling step, so it must return within microseconds.
        """

    @abc.abstractmethod
    def advance(self) -> int:
        """Starts a new epoch for all engines that use the pool, and returns this epoch.

        Raises ``BackendError`` if some engines may still use the old epoch.
        """


class StoredNamespace(Protocol):
    """KV of one namespace on a disk. ``manifest`` is None if the disk has none for it."""

    @property
    def namespace(self) -> bytes: ...

    @property
    def manifest(self) -> dict[str, Any] | None: ...

    @property
    def size_bytes(self) -> int: ...


@attrs.frozen
class NoOptions:
    """The ``options_type`` of backends without options."""


class Backend(_Contract, abc.ABC):
    """Base class of backends. umbp calls their class methods, and creates no instances.

    Attributes:
        api: Version of the contract that the backend implements. Write a literal, such as ``2``.
        options_type: attrs class of the options. Declare each option with ``umbp.options.option``.
        pool_in_worker: Whether lookups ask the workers. Only ``SharedBackend`` changes this value.
        pool_in_server: Whether another process keeps the pool, for several engines at once.
        hit_source: Where the backend keeps objects. Metrics show this. ``"p2p"`` means other hosts.
        load_failure_quarantine_ms: Default of the connector option with this name. Set it if
            lookups may find objects that no longer exist.
        follows_sleep_mode: Whether the backend supports vLLM's sleep mode. If so, its pool must
            belong to one engine, because engines may wake up with different weights.
        kv_cache_access: How the backend reaches the GPU KV cache. vLLM 0.34 and later allocate that
            cache accordingly.
        restores_canonical_kv: Promises that every load, even a failed one, writes only bytes that
            this engine stored.
        contains_is_local: Promises that ``WorkerPool.contains`` does no I/O and waits for no
            transfer. The scheduler may then call it directly, without a timeout.
        serves_one_host: Set it in a ``SharedBackend`` whose pool other hosts cannot reach. umbp
            then refuses an engine that spans several hosts.
        follows_shards: Promises that ranks share pools as ``WorkerSite.pool`` says, and that a
            lookup client follows ``SchedulerSite.shards``. ``keeps_one_copy`` then also applies to
            KV that only some of the ranks have in common.
    """

    api: ClassVar[int] = 0
    options_type: ClassVar[type[Any]] = NoOptions
    pool_in_worker: ClassVar[bool] = True
    pool_in_server: ClassVar[bool] = False
    hit_source: ClassVar[HitSource] = "host"
    load_failure_quarantine_ms: ClassVar[int] = 0
    follows_sleep_mode: ClassVar[bool] = False
    kv_cache_access: ClassVar[KVCacheAccess] = "IN_PROCESS"
    restores_canonical_kv: ClassVar[bool] = False
    contains_is_local: ClassVar[bool] = False
    serves_one_host: ClassVar[bool] = False
    follows_shards: ClassVar[bool] = False

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Refuses attributes that are misspelled or have values that umbp cannot use."""
        super().__init_subclass__(**keywords)
        choices = {"hit_source": get_args(HitSource), "kv_cache_access": get_args(KVCacheAccess)}
        for name, allowed in choices.items():
            if getattr(cls, name) not in allowed:
                raise UsageError(
                    f"{cls.__name__}.{name} is {getattr(cls, name)!r}, expected one of "
                    f"{', '.join(allowed)}"
                )
        if not (isinstance(cls.options_type, type) and attrs.has(cls.options_type)):
            raise UsageError(
                f"{cls.__name__}.options_type is {cls.options_type!r}, expected an attrs class"
            )
        if cls.pool_in_worker == hasattr(cls, "open_lookup"):
            raise UsageError(
                f"{cls.__name__}.pool_in_worker is {cls.pool_in_worker}: remove it, and derive the "
                "class from SharedBackend if it has open_lookup, else from Backend"
            )

    @classmethod
    def check_available(cls) -> None:
        """Raises ``BackendUnavailable`` if a library that the backend needs is missing."""

    @classmethod
    def check_host(cls, options: Any, site: HostSite) -> None:
        """Raises ``ConfigError`` or ``BackendUnavailable`` if these options cannot work here.

        The engine calls this before it loads the model, and ``umbp doctor`` calls it, too. It must
        be quick, leave nothing behind, and load no native library.
        """

    @classmethod
    def footprint(cls, options: Any, site: HostSite) -> Footprint:
        """Returns what the pools take from this host. The default is "unknown".

        The engine and ``umbp doctor`` check this against the host's memory, huge pages, NUMA nodes
        and GPU driver. It must be quick, and load no native library.
        """
        return Footprint(site)

    @classmethod
    def stages_kv(cls, options: Any) -> bool:
        """Returns whether, with these options, the backend copies KV through its own buffer.

        If so, umbp ignores the attribute ``kv_cache_access``. This method must not load a native
        library.
        """
        return False

    @classmethod
    def keeps_one_copy(cls, options: Any) -> bool:
        """Returns whether to keep only one copy of a block if all ranks hold the same KV.

        Each rank then stores some of the blocks, and can load blocks that other ranks have stored.
        If ``pool_in_worker`` is True, the scheduler asks only the first rank of each pool.
        """
        return False

    @classmethod
    def exclusive_bytes(cls, options: Any, rank_count: int) -> int:
        """Returns the capacity of all ranks together if the pool follows ``PrefixUse.SPARE``.

        Such a pool can be *exclusive*: it first evicts its copies of blocks that the GPU still has.
        The default is 0, which keeps copies of the blocks in the GPU KV cache. A pool that other
        engines use, now or later, must return 0.
        """
        return 0

    @classmethod
    def restorable_bytes(cls, options: Any, rank_count: int) -> int:
        """Returns the capacity of the largest tier, for all ranks and engines together.

        umbp decides by this capacity which decode KV to store. The default is 0, for a size that is
        unknown. umbp must then lose some prompts to find it.
        """
        return 0

    @classmethod
    def is_lasting(cls, options: Any) -> bool:
        """Returns whether other engines can find this engine's objects, now or after it has ended.

        If so, umbp fingerprints the engine's weights at the start, and refuses sleep mode and
        weight transfer.
        """
        has_epoch = (
            getattr(cls.open_epoch, "__func__", None) is not vars(Backend)["open_epoch"].__func__
        )
        return has_epoch or not cls.pool_in_worker

    @classmethod
    def has_disk(cls, options: Any) -> bool:
        """Returns whether a disk lies below the pool, so that ``close`` needs time to write."""
        return False

    @classmethod
    def list_kv_on_disk(cls, options: Any, dp_index: int) -> Sequence[StoredNamespace] | None:
        """Lists the namespaces that have KV on an engine's disk. None if there is no disk."""
        return None

    @classmethod
    def label_kv_on_disk(
        cls, options: Any, namespace: bytes, manifest: Mapping[str, Any], model: str
    ) -> None:
        """Saves a namespace's manifest and model name for later calls of ``list_kv_on_disk``."""

    @classmethod
    def open_epoch(cls, options: Any) -> EpochSource | None:
        """Returns the pool's ``EpochSource``, or None if objects do not outlive the engine.

        umbp calls this in the scheduler and in every worker. If it returns None, a cache reset
        affects only this engine. Raises ``ConfigError`` if the epoch cannot be read.
        """
        return None

    @classmethod
    @abc.abstractmethod
    def open_worker(cls, options: Any, site: WorkerSite) -> WorkerPool:
        """Opens the pool of one worker.

        Raises:
            ConfigError: An option cannot work on this worker.
            BackendUnavailable: A server or a library that the pool needs is missing.
        """


class SharedBackend(Backend):
    """A backend that finds objects without asking the workers, for example by asking a server."""

    pool_in_worker: ClassVar[bool] = False
    pool_in_server: ClassVar[bool] = True

    finds_replicated_groups: ClassVar[bool] = False
    """Whether the lookup client follows ``SchedulerSite.replicated_groups``. If it does not,
    ``keeps_one_copy`` applies only to models whose groups are all equal on all ranks."""

    @classmethod
    @abc.abstractmethod
    def open_lookup(cls, options: Any, site: SchedulerSite) -> LookupClient:
        """Opens the scheduler's lookup client. Raises the same errors as ``open_worker``."""
