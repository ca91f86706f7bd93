# SPDX-License-Identifier: Apache-2.0
"""A scenario: an engine, and everything that happens to it. Its ``repr`` is its source code."""

import enum
from collections.abc import Iterable
from typing import Final

import attrs

from lab.sim.options import EngineOptions, ModelKind
from soak.traffic import Crowd, Traffic
from umbp.connector.reporting.kv_events import ANNOUNCED_MAX
from umbp.fsm.limits import PATIENCE_S


def has_one_group(kind: ModelKind) -> bool:
    return kind in (ModelKind.DENSE, ModelKind.LATENT, ModelKind.SLIDING)


def may_transfer(options: EngineOptions) -> bool:
    """Whether umbp stores or loads anything under this scheduler."""
    return not (options.has_foreign_scheduler and (options.has_fault_tolerance or options.sibling))


def may_restore(options: EngineOptions) -> bool:
    """Whether the engine loads what it has stored itself."""
    return options.enable_lookup and options.kv_role != "kv_consumer" and may_transfer(options)


class Feature(enum.Enum):
    """Something that may happen in a scenario. Without it, actions leave that part out."""

    ABORTS = "aborts"
    REUSED_IDS = "reused_ids"
    SPLIT_STEPS = "split_steps"
    """Other actions come between planning a step, running it and receiving its results."""
    FORGETTING = "forgetting"
    """vLLM's cache loses its unused blocks at once, so umbp gets no chance to store them first.
    Without this, other prompts push them out."""
    SHORT_MEMORY = "short_memory"
    """With ``FORGETTING``, that happens after every few steps, so most hits must be loaded."""
    PARTIAL_RESTORES = "partial_restores"
    BURSTS = "bursts"
    TRICKLES = "trickles"
    ENDLESS_CLIENTS = "endless_clients"
    MANY_TOPICS = "many_topics"
    """Few prompts share their beginning."""
    RISING_PRIORITIES = "rising_priorities"
    """Each request is more urgent than all before it. Without this, there are three levels."""
    ONE_TOKEN_ANSWERS = "one_token_answers"
    LONG_ANSWERS = "long_answers"
    SOME_UNSTORED = "some_unstored"
    """A quarter of the requests ask umbp to store only their first tokens, or nothing.
    Half of those that want nothing stored say it with ``kv_hints``."""
    MOST_UNSTORED = "most_unstored"
    """Nine in ten ask umbp to store nothing. vLLM preempts no one while a store may free blocks."""
    SOME_UNLOADED = "some_unloaded"
    """A quarter ask umbp to load nothing, or only a few tokens."""
    SOME_UNCACHED = "some_uncached"
    """A quarter read no cache, as with ``prompt_logprobs``."""
    REFRESHES = "refreshes"
    """The pool answers refreshes, so umbp stores lost blocks again."""

    RESETS = "resets"
    FAILED_STEPS = "failed_steps"
    SQUEEZES = "squeezes"
    PAUSES = "pauses"
    """Time passes although the engine has work."""
    LONG_PAUSES = "long_pauses"
    """With ``PAUSES``, some take over an hour, after which umbp forgets idle requests."""
    GPU_PAUSES = "gpu_pauses"
    """The driver stops copies, but never for as long as ``EngineOptions.stall_limit_ms``."""
    EVICTIONS = "evictions"
    EXCLUSIVE_POOL = "exclusive_pool"
    """The pool is short of room, so it drops the objects that vLLM's cache also has."""
    # Each of these is named after a ``TransferFault``.
    LATE = "late"
    LOST = "lost"
    PARTIAL = "partial"
    QUEUE_FULL = "queue_full"
    SILENT = "silent"
    HELD = "held"
    HUNG = "hung"
    LEFT = "left"
    # Each of these is named after a ``LookupFault``.
    LOOKUP_SLOW = "lookup_slow"
    LOOKUP_SILENT = "lookup_silent"
    LOOKUP_UNKNOWN = "lookup_unknown"
    LOOKUP_WRONG_SIZE = "lookup_wrong_size"
    LOOKUP_RAISE = "lookup_raise"


FAULTS: Final = frozenset(list(Feature)[list(Feature).index(Feature.RESETS) :])
HARMLESS: Final = frozenset(
    {Feature.SQUEEZES, Feature.PAUSES, *(one for one in FAULTS if one.name.startswith("LOOKUP_"))}
)
"""These faults make no transfer fail, and take nothing from the pool."""
ROOMY: Final = 1 << 20
"""No scenario fills a pool for this many objects."""
STEP_KEYS: Final = 32768
"""The limit on the keys of a step's refreshes, as contributing/internals.md states it."""


class ActionKind(enum.Enum):
    """What is done."""

    ADD = "add"
    """A client sends one prompt, or two that differ only in their last token."""
    BURST = "burst"
    """Several clients send prompts at once, often continuations of an old one."""
    TRICKLE = "trickle"
    """The engine finishes other work. Then a long prompt and a few more come, one step apart."""
    CLIENTS = "clients"
    """For many steps, some clients send a new request as soon as their last one has ended."""
    REUSE_ID = "reuse_id"
    """A client sends a prompt under the id of a request that has ended."""
    ABORT = "abort"
    """A client disconnects."""
    STEP = "step"
    """The engine runs a few steps."""
    SCHEDULE = "schedule"
    """The scheduler plans a step. The workers do not run it yet."""
    EXECUTE = "execute"
    """The workers of a pipeline stage run a planned step."""
    COMPLETE = "complete"
    """The scheduler receives the results of a step."""
    FORGET = "forget"
    """vLLM's prefix cache loses all blocks that no request uses; the store keeps its objects. With
    lazy offload, requests with unrelated prompts usually push the blocks out instead."""
    RESTORE = "restore"
    """A client sends an old prompt again, or the next turn of its conversation. Before that, the
    engine finishes other work, if faults allow it, and vLLM's cache is emptied, so umbp must load
    the KV. Meanwhile the client may disconnect, the store may be reset, or the load may fail."""
    RESTORE_REST = "restore_rest"
    """Like ``RESTORE``, but vLLM's cache keeps the first blocks of full attention. The store may
    lack these, and vLLM may lose them after the lookup."""
    ROUND_TRIP = "round_trip"
    """A plain client sends a long prompt, and again when it has left vLLM's cache. It tries a few
    prompts, until umbp has restored one."""
    CHAT = "chat"
    """The engine finishes other work. While one request decodes, an old prompt comes again, and
    maybe further ones behind it. The next actions often meet its load."""
    RESET = "reset"
    """A trainer changes the weights and empties both caches, or an operator empties only vLLM's."""
    RESET_RUNNING = "reset_running"
    """The same, but all running requests start over."""
    LOADS = "loads"
    """From now on loads have a fault."""
    STORES = "stores"
    """From now on stores have a fault."""
    LOOKUPS = "lookups"
    """From now on lookups have a fault."""
    EVICTIONS = "evictions"
    """From now on the store may evict objects between the lookup and the load."""
    EVICT = "evict"
    """The store evicts some objects of one rank, or of all ranks."""
    REVIVE = "revive"
    """Transfers that were held on one rank continue."""
    SQUEEZE = "squeeze"
    """For one step, another connector holds all but a few of vLLM's free blocks."""
    WAIT = "wait"
    """Time passes."""
    REFILL = "refill"
    """A prompt comes twice, and gets the same blocks although vLLM has evicted them in between.
    Its second client asks for no store, and may give up before the step fails."""
    FAIL = "fail"
    """A step fails or is lost, often one with a load, and vLLM recovers."""
    PAUSE_GPU = "pause_gpu"
    """The copies of one rank or of all stop for up to 18 times ``timeout_ms``, often during a
    restore. Clients go on meanwhile, and so may the next actions."""
    STORE_FAULT = "store_fault"
    """The store of real pools gets one of ``stores.FAULTS``, or works again. Then old prompts come,
    which other prompts have pushed out of host memory."""


@attrs.frozen
class Action:
    """One action. Its number selects the details, such as the request, the prompt or the fault.

    Any list of kinds and numbers is therefore a valid scenario, and stays one if it is shortened.
    """

    kind: ActionKind
    number: int = 0

    def __str__(self) -> str:
        return f"{self.kind.value}:{self.number}"


def _actions(given: str | Iterable[Action]) -> tuple[Action, ...]:
    if not isinstance(given, str):
        return tuple(given)
    words = (word.partition(":") for word in given.split())
    return tuple(Action(ActionKind(kind), int(number or 0)) for kind, _, number in words)


def _features(given: str | Iterable[Feature]) -> frozenset[Feature]:
    return frozenset(map(Feature, given.split()) if isinstance(given, str) else given)


@attrs.frozen(kw_only=True, repr=False)
class Scenario:
    """Equal scenarios take equal courses, unless they have real pools. The defaults are simplest.

    Attributes:
        family: A real model of ``support/families.py``, whose KV cache groups replace those of
            ``options.kind``. Empty: none.
        has_drafter: The steps of that model verify draft tokens.
        adapters: How many LoRA adapters the requests use, beside the base model.
        pool_objects: Objects that the simulated pool of each rank holds.
        step_s: How long a step takes.
        copy_s: How long a transfer takes at most, without a fault.
        arrival_s: The last bytes of a load come at most this long after it can no longer fail.
        lookup_s: How long a lookup takes at most, without a fault.
        announced_max: Takes the place of umbp's limit on the blocks that KV events announce.
        step_keys: Takes the place of umbp's limit on the keys of a step's refreshes.
        has_whole_hashes: KV events name blocks by their hashes, and not by 64 bits of them.
        features: Also as a text, such as ``"aborts resets"``.
        seed: Decides which transfers and lookups fail, and how long each takes.
        actions: Also as a text, such as ``"add:12 step:3"``.
        traffic: If given, the engine serves it with restores and without them, and has no actions.
            The traffic then decides the size of the GPU KV cache, and how long transfers take.
        crowd: The same for the comparison of each class's waits. ``step_s`` is then a full step.
    """

    options: EngineOptions = attrs.Factory(EngineOptions)
    family: str = ""
    has_drafter: bool = False
    adapters: int = 0
    pool_objects: int = ROOMY
    step_s: float = 0.01
    copy_s: float = 0.03
    arrival_s: float = 0.01
    lookup_s: float = 0.005
    announced_max: int = ANNOUNCED_MAX
    step_keys: int = STEP_KEYS
    has_whole_hashes: bool = False
    features: frozenset[Feature] = attrs.field(default=frozenset(), converter=_features)
    seed: int = 0
    actions: tuple[Action, ...] = attrs.field(default=(), converter=_actions)
    traffic: Traffic | None = None
    crowd: Crowd | None = None

    @property
    def is_fault_free(self) -> bool:
        """Nothing fails, hangs or is reset, the pool has room, and no deadline is too short."""
        options = self.options
        # vLLM may plan a step for each pipeline stage, and one more, before a transfer begins.
        transfer_s = self.copy_s + self.arrival_s + (options.pp_size + 3) * self.step_s
        return (
            not self.features & FAULTS
            and self.pool_objects == ROOMY
            and not options.real_pool
            and (options.sibling is None or not options.sibling.fail_percent)
            and transfer_s < options.timeout_ms / 1000
            and self.lookup_s < options.lookup_timeout_ms / 1000
        )

    @property
    def copies_keep_up(self) -> bool:
        """Every store ends within a step, or before umbp calls it slow."""
        return self.copy_s < max(self.step_s, PATIENCE_S)

    @property
    def loses_nothing(self) -> bool:
        """The third promise of contributing/lifecycle.md applies, which names each condition."""
        options = self.options
        return (
            attrs.evolve(self, features=self.features - HARMLESS).is_fault_free
            and self.copies_keep_up
            and options.kv_role != "kv_consumer"
            and may_transfer(options)
            and options.load_async
            and not options.lazy_offload
        )

    def __repr__(self) -> str:
        return source_of(self)


def source_of(value: object) -> str:
    """Returns code that makes an equal value. It names only the fields that differ from default."""
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, frozenset):
        return source_of(" ".join(one.value for one in Feature if one in value))
    if isinstance(value, tuple) and value and isinstance(value[0], Action):
        return source_of(" ".join(map(str, value)))
    if not attrs.has(type(value)):
        return repr(value).replace("'", '"')
    fields = (f"{name}={source_of(one)}" for name, one in changed_fields(value).items())
    return f"{type(value).__name__}({', '.join(fields)})"


def changed_fields(value: object) -> dict[str, object]:
    """Returns the fields of an attrs value that differ from their defaults."""
    plain = type(value)()
    fields = attrs.asdict(value, recurse=False)
    return {name: one for name, one in fields.items() if one != getattr(plain, name)}
