# SPDX-License-Identifier: Apache-2.0
"""The real scheduler's side with a queue, and few blocks and sequence slots, for ``exhaustive``.

The search plays vLLM, the workers and the backend. Its vLLM reserves nothing for loads, so only
umbp prevents a deadlock. In every state:

* no request gets blocks before an earlier one that has waited for room, and vLLM stops at that one;
* a request that waits for its own lookup, adapter or shared load holds up no other;
* no request gets blocks before one that is looked up again;
* no load begins for a request that the loading ones keep from running, apart from a lead of one;
* no step or store reads a block without KV, unless it waits for the load of that block;
* two requests load the same block only after a failure or a deadline;
* an offer that umbp repeats without an event is what the core would decide;
* a request with nothing to load may break the rules on order only in an idle engine behind a slow
  load, and may then not be kept waiting by loads, unless it would take their blocks;
* a request whose prefix is lost is passed only until its deadline, by equally urgent hits;
* all requests start if transfers and running requests end, and then nothing is left.
"""

import enum
import io
import itertools
import pickle
from types import SimpleNamespace

import attrs
from connector.fakes import UNIT_TOKENS, FakeLookups, FakeRequest, one_group_rules, step_output
from exhaustive import Violation
from exhaustive_space import _Noted
from vllm.v1.core.kv_cache_utils import make_block_hash_with_group_id

from umbp.connector.metadata import RankResult, WorkerMetadata, unpack_ids
from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.side import SchedulerSide
from umbp.connector.vllm_compat import may_read_external_kv
from umbp.connector.vllm_compat.batch import VllmBatch
from umbp.errors import UmbpError
from umbp.fsm import Core, CoreLimits, LeaseKind, PrefixMissed, RequestState, Wait
from umbp.fsm.waits import Fact

Status = enum.Enum("Status", "WAITING WAITING_FOR_REMOTE_KVS RUNNING PREEMPTED", module=__name__)


@attrs.frozen
class Scene:
    """Each letter of a prompt is a block, and the pool has the capital ones.

    ``loras`` and ``priorities`` have a digit for each prompt. The batch holds one adapter.
    ``lost`` has the numbers of the prompts whose prefixes are lost.
    """

    prompts: tuple[str, ...]
    blocks: int
    events: tuple[str, ...] = ()
    options: AdmissionOptions = attrs.Factory(lambda: AdmissionOptions(store=False))
    pins: int = 100
    seq_slots: int = 8
    loras: str = ""
    priorities: str = ""
    lost: str = ""


@attrs.define(eq=False)
class Request(FakeRequest):
    lora_request: object = None
    priority: int = 0
    arrival_time: int = 0
    num_preemptions: int = 0
    has_answer: bool = False
    table: list[int] = attrs.field(factory=list)
    has_wanted_room: bool = False
    outcome: bool | None = None  # Of its load, as vLLM has heard it.


@attrs.define(eq=False)
class Block:
    block_id: int
    ref_cnt: int = 0
    block_hash: bytes | None = None
    has_kv: bool = False


def key_of(block_hash):
    return make_block_hash_with_group_id(block_hash, 0)


class Pool:
    def __init__(self, count):
        self.num_gpu_blocks = count + 1
        self.blocks = [Block(at, ref_cnt=not at) for at in range(count + 1)]
        self.cached_block_hashes_by_block = {}
        self.metrics_collector = None

    def get_num_free_blocks(self):
        return sum(not block.ref_cnt for block in self.blocks)

    def touch(self, blocks, by=1):
        for block in blocks:
            block.ref_cnt += by

    def free_blocks(self, blocks):
        self.touch(blocks, -1)

    def get_cached_block(self, block_hash, _=None):
        return [block for block in self.blocks if block.block_hash == key_of(block_hash)][:1]

    def evict_blocks(self, block_ids):
        for block_id in block_ids:
            self.blocks[block_id].block_hash = None

    def hit(self, request):
        found = []
        for block_hash in request.block_hashes:
            if not (cached := self.get_cached_block(block_hash)):
                break
            found += cached
        return found

    def allocate(self, request, hit, end):
        free = [block for block in self.blocks if not block.ref_cnt and block not in hit]
        free.sort(key=lambda block: block.block_hash or b"")
        count = end - len(hit) - len(request.table)
        if count > len(free):
            return False
        for block in free[:count]:
            block.block_hash, block.has_kv = None, False
        self.touch(hit + free[:count])
        request.table += [block.block_id for block in hit + free[:count]]
        return True

    def cache(self, request):
        for block_hash, block_id in zip(request.block_hashes, request.table, strict=False):
            self.blocks[block_id].block_hash = key_of(block_hash)

    def free(self, request):
        self.free_blocks(self.blocks[at] for at in request.table)
        request.table, request.num_computed_tokens = [], 0


class Neighbours:
    """Stands in for the parts whose facts the search chooses: ``flags`` are the true ones."""

    has_deferred = can_evict = can_restart = sees_queue = may_transfer = True

    def __init__(self, flags):
        self.flags, self.is_stopped, self.now_s = flags, False, 0.0

    def clock(self):
        return self.now_s

    def drop_reservation(self, request):
        """This model has only umbp's reservations."""

    def stop_admitting(self):
        self.is_stopped = True
        return True

    def resume_admitting(self):
        self.is_stopped = False

    def pin(self, *_):
        return "no pins" not in self.flags

    def predict_s(self, _):
        return 0.0 if "short step" in self.flags else 100.0

    def unstored_depth(self, request, *_):
        return "unstored blocks" in self.flags and request.request_id == "0"

    def is_ready(self, *_, gives_up):
        return "unread adapter" not in self.flags

    def nothing(self, *_, **__):
        return []

    def pass_over(self, request):
        return may_read_external_kv(request)

    keeps_old_kv = False
    count_for_capacity = on_fault = allow_load = ended = name = was_renamed = begin_step = nothing
    reset_despite_pins = hide_old_kv = isolate = cache_again = note = want = add = end_step = (
        nothing
    )


SLOW = ("silent backend", "unstored blocks", "unread adapter")
"""These hold from the start, and end at any moment."""
CLOSED = ("weights", "epoch", "pins")
"""These close the queue."""
STEPS = ("short step", "no pins", "other load", "other load fails", "short table", "deaf", *CLOSED)
"""These may hold for any step."""


class World:
    def __init__(self, scene):
        self.scene, self.pool, self.lookups = scene, Pool(scene.blocks), FakeLookups()
        self.near = near = Neighbours({one for one in SLOW if one in scene.events})
        self.lookups.stored = {one.encode() for one in "".join(scene.prompts) if one.isupper()}
        overlap = OverlapPlanner(near, near, True, 100, 1.0, near.clock)
        if "overlap" in scene.events:
            overlap.rate.note_plain(1, 1.0)
        limits = CoreLimits(hash_tokens=UNIT_TOKENS, pinned_blocks_max=scene.pins)
        self.core = Core(limits)
        self.side = SchedulerSide(
            self.core, self.lookups, scene.options, strict=True, clock=near.clock, overlap=overlap
        )
        self.side.adapters = near
        near.batch = VllmBatch(self)
        self.side.bind(one_group_rules(), self.pool, near)
        self.side._matcher._lazy = near
        self.side._matcher._gatherers[Fact.LOSS] = self._lose
        self.arrived, self.waiting, self.holding, self.running = 0, [], [], []
        self.jobs, self.held, self.past = [], set(), set()

    def _lose(self, inquiry):
        own, facts, now_s = inquiry.request, inquiry.facts, self.near.now_s
        is_lost = own.request_id in self.scene.lost
        if inquiry.hit is None:
            return
        if is_lost or (facts.is_behind_aside and not inquiry.hit):
            until_s = now_s + 1 if is_lost else max(one.standing.until_s for one in self.core.aside)
            self.side._driver.give(PrefixMissed(own.request_id, is_lost * UNIT_TOKENS, until_s))
        elif facts.is_behind_aside:
            facts.saved_s = 1.0

    def _is_aside(self, request):
        return self.core.requests[request.request_id].standing.until_s > self.near.now_s

    # ------------------------------------------------------------ what ``VllmBatch`` reads

    num_waiting_for_streaming_input, max_num_scheduled_tokens = 0, 1000
    vllm_config = SimpleNamespace(kv_transfer_config=None)

    @property
    def max_num_active_reqs(self):
        return self.scene.seq_slots

    @property
    def policy(self):
        return SimpleNamespace(value="priority" if self.scene.priorities else "fcfs")

    @property
    def lora_config(self):
        return SimpleNamespace(max_loras=1) if self.scene.loras else None

    # ------------------------------------------------------------ what may happen

    @property
    def live(self):
        return self.running + self.holding + self.waiting

    def actions(self):
        """The first action is the one that a fair world takes."""
        events = set(self.scene.events) - self.past
        for at, job in enumerate(self.jobs):
            yield "end", at, True
            if job.request is not None and "failures" in events:
                yield "end", at, False
            if job.request is not None and job.plan and job.plan.overlap:
                yield "report_early", at
        yield from (("lift", flag) for flag in sorted(self.near.flags))
        leaving = self.live if "aborts" in events else self.running
        yield from (("finish", at) for at in range(len(self.running)))
        yield "step", ""
        yield from (("step", flag) for flag in STEPS if flag in events)
        yield from (("finish", at) for at in range(len(self.running), len(leaving)))
        if self.arrived < len(self.scene.prompts):
            yield ("arrive",)
        yield from ((one,) for one in ("reset", "pause") if one in events)
        if self.running and "preempt" in events:
            yield ("preempt",)

    def arrive(self):
        prompt = self.scene.prompts[self.arrived]
        tokens = len(prompt) * UNIT_TOKENS + 1
        request = Request(str(self.arrived), tokens, tokens, [one.encode() for one in prompt])
        request.status, request.arrival_time = Status.WAITING, self.arrived
        if not self.arrived and "unread adapter" in self.scene.events:
            request.lora_request = SimpleNamespace(lora_int_id=1)
        if self.scene.loras:
            request.lora_request = SimpleNamespace(lora_int_id=self.scene.loras[self.arrived])
        if self.scene.priorities:
            request.priority = int(self.scene.priorities[self.arrived])
        self.arrived += 1
        self.waiting.append(request)
        self.side.queued(request)

    def lift(self, flag):
        self.near.flags.remove(flag)

    def pause(self):
        """Lets answers grow old, and makes the backend slow again."""
        self.past.add("pause")
        self.near.now_s += 6
        self.near.flags |= {"silent backend"} & set(self.scene.events)

    def reset(self):
        self.past.add("reset")
        self.side.reset()

    def preempt(self):
        self.past.add("preempt")
        request = self.running.pop()
        request.status, request.has_wanted_room = Status.PREEMPTED, True
        request.num_preemptions += 1
        self.pool.free(request)
        self.waiting.insert(0, request)

    def finish(self, at):
        request = self.live[at]
        for queue in (self.running, self.holding, self.waiting):
            queue[:] = [one for one in queue if one is not request]
        self.side.finished(request, (request.table,))
        if not any(job.request is request for job in self.jobs):
            self.pool.free(request)

    def end(self, at, succeeded):
        job = self.jobs.pop(at)
        succeeded &= not job.must_fail
        for block_id in job.fills:
            self.pool.blocks[block_id].has_kv = succeeded
        if not succeeded:
            self.past.add("a load has failed")
        self._report(job, succeeded=succeeded)

    def report_early(self, at):
        self._report(self.jobs[at], succeeded=True, arriving=True)

    def _report(self, job, **answer):
        if job.plan is not None:
            answers = [RankResult(job.plan.job_id, 0, **answer)]
            self.side.take_worker_metadata(WorkerMetadata(answers))
        request, job.request = job.request, None
        if request in self.holding:
            request.outcome = answer["succeeded"]
        elif request is not None:
            self.pool.free(request)

    # ------------------------------------------------------------ vLLM's step

    def step(self, flag):
        self.near.flags.add(flag)
        self.lookups.is_silent = "silent backend" in self.near.flags
        self.invalid, skipped = set(), []
        self.core.queue._closed_by = Wait(flag) if flag in CLOSED else None
        self.is_idle = self.side._matcher.queue._is_idle
        for queue in (self.holding, self.waiting) if self.scene.priorities else ():
            queue.sort(key=lambda one: (one.priority, one.request_id))
        self.skipped, self.delayed, self.asked_again = skipped, [], False
        while len(self.running) < self.scene.seq_slots and (queue := self.holding or self.waiting):
            request = queue[0]
            if not self._visit(request, skipped):
                break
            queue.pop(0)
            (self.running if request.status is Status.RUNNING else skipped).append(request)
        self.holding[:0] = [one for one in skipped if one.table]
        self.waiting[:0] = [one for one in skipped if not one.table]
        self._run([one for one in self.running if one.num_computed_tokens < one.num_tokens])
        self.near.flags.remove(flag)
        for request in self.waiting:
            request.has_answer |= (
                self.core.requests[request.request_id].state is RequestState.ANSWERED
            )

    def _visit(self, request, skipped):
        """Returns whether vLLM goes on to the next request."""
        if request.status is Status.WAITING_FOR_REMOTE_KVS:
            if request.outcome is None:
                return True
            (self.pool.cache if request.outcome else self.pool.free)(request)
            request.status, request.outcome = Status.WAITING, None
        if self.scene.loras and self._lacks_slot(request, self.running):
            return True
        if request.table:
            return self._admit(request, [], 0, is_async=False)
        hit = self.pool.hit(request)
        tokens, is_async = self._ask(request, len(hit) * UNIT_TOKENS)
        own = self.core.requests[request.request_id]
        wait = own.wait
        if self.core.queue._closed_by is not None:
            if wait.value not in self.near.flags or tokens:
                raise Violation("a request passes a closed queue")
            return not self.near.is_stopped
        request.has_wanted_room |= wait in (Wait.RESERVED, Wait.STORE, Wait.ROOM)
        # vLLM itself passes over a request whose adapter does not fit.
        asked = [one for one in skipped if not one.table and one in self.delayed]
        is_behind = any(one.has_wanted_room for one in asked)
        self.asked_again |= own.state is RequestState.ASKING and request.has_answer
        self.delayed.append(request)
        if self.is_idle and not any(one in self.lookups.stored for one in request.block_hashes):
            if wait in (Wait.TURN, Wait.PLACE, Wait.LORA_SLOT) and not self.running:
                raise Violation("loads keep a request from an idle engine")
            return tokens is None or self._admit(request, hit, 0, is_async=False)
        if self.is_idle and tokens is None:
            return True
        if wait is Wait.LOST_PREFIX and not self._is_aside(request):
            raise Violation("a request gives way after its deadline")
        aside = [one for one in asked if self._is_aside(one)]
        is_behind |= any(one.priority < request.priority for one in aside)
        if (
            aside
            and wait is Wait.ROOM
            and not (tokens or own.standing.lost_tokens or own.is_asked_again)
        ):
            raise Violation("a new prompt passes one that is set aside")
        if self.near.is_stopped:
            waits_for_place = wait is Wait.PLACE and self._loading()
            is_in_vain = self._is_aside(request) and any(one.has_wanted_room for one in self.live)
            if not (request.has_wanted_room or is_behind or waits_for_place or is_in_vain):
                raise Violation(f"a request that waits for {wait} holds up the queue")
            return False
        if tokens is None and "deaf" not in self.near.flags:
            if (request.has_wanted_room or is_behind) and request not in self.holding:
                raise Violation("vLLM walks on behind a request that waits for room")
            return True
        if is_behind:
            raise Violation("a request that waits for room is overtaken")
        if self.asked_again and tokens is not None:
            raise Violation("a request that is looked up again is overtaken")
        self._check_batch(request, loads=is_async)
        return self._admit(request, hit, tokens or 0, is_async=is_async)

    def _loading(self):
        return [one for one in self.skipped + self.holding if one.num_computed_tokens]

    def _lacks_slot(self, request, others):
        return others and request.lora_request not in [one.lora_request for one in others]

    def _check_batch(self, request, *, loads):
        if self.scene.loras and self._lacks_slot(request, self.running + self._loading()):
            raise Violation("a request takes the slot of a loading request's adapter")
        ahead = [one for one in self._loading() if one.priority <= request.priority]
        free = self.scene.seq_slots - len(self.running)
        if loads and len(ahead) >= free + (not self.scene.priorities):
            raise Violation("a load begins for a request that cannot run soon")
        if not loads and sum(one.priority < request.priority for one in ahead) >= free:
            raise Violation("a request takes the place of a more urgent one")

    def _ask(self, request, local_tokens):
        """If umbp decides without an event, asks again in a way that needs one."""
        self.near.has_deferred = "unstored blocks" in self.near.flags
        driver, asked = self.side._driver, []
        driver.ask = lambda event: asked.append(event) or type(driver).ask(driver, event)
        answer = self.side.matched_tokens(request, local_tokens)
        del driver.ask
        if not asked:
            self.near.has_deferred, own = True, self.core.requests[request.request_id]
            before = attrs.astuple(own, recurse=False)
            again = self.side.matched_tokens(request, local_tokens)
            if (again, attrs.astuple(own, recurse=False)) != (answer, before):
                raise Violation("a standing offer differs from the core's decision")
        return answer

    def _admit(self, request, hit, tokens, *, is_async):
        flags, other = self.near.flags, 0
        if flags & {"other load", "other load fails"} and not (hit or request.table):
            tokens, other, is_async = 0, UNIT_TOKENS, "other load" in flags
            self.past |= flags
        computed = request.num_computed_tokens + len(hit) * UNIT_TOKENS + tokens + other
        end = computed // UNIT_TOKENS if is_async else len(request.block_hashes) + 1
        if not self.pool.allocate(request, hit, end):
            return False
        self.side.admitted(request, ([] if "short table" in flags else request.table,), tokens)
        request.num_computed_tokens = computed
        request.status = Status.WAITING_FOR_REMOTE_KVS if is_async else Status.RUNNING
        if not is_async:
            self.pool.cache(request)
            self.invalid.update(request.table[: bool(other)])
        elif other:
            self._open(None, request, request.table[:1])
        return True

    def _open(self, plan, request=None, fills=(), *, must_fail=False):
        job = SimpleNamespace(plan=plan, request=request, fills=fills, must_fail=must_fail)
        self.jobs.append(job)

    def _run(self, computing):
        by_id = {one.request_id: one for one in self.live}
        self.side._outcomes._rules = SimpleNamespace(
            **vars(one_group_rules()),
            blocks_of=lambda name: [[self.pool.blocks[at] for at in by_id[name].table]],
        )
        counts = {one.request_id: one.num_tokens - one.num_computed_tokens for one in computing}
        output = step_output(counts, {name: one.table for name, one in by_id.items()})
        output.new_block_ids_to_zero, output.total_num_scheduled_tokens = None, len(counts)
        output.has_sync_kv_loads = bool(self.invalid)
        metadata = self.side.step_metadata(output)
        self.side._outcomes._rules = one_group_rules()
        for plan in metadata.refreshes:
            (self.held.add if plan.use == "waiting" else self.held.discard)(plan.request_id)
        for plan in metadata.refused:
            self._open(plan, by_id[plan.request_id], must_fail=True)
        for plan in metadata.loads:
            self._load(plan, by_id[plan.request_id])
        for job in self.jobs:
            if job.request is None and job.plan.job_id not in metadata.unread:
                for block_id in job.fills:
                    self.pool.blocks[block_id].has_kv = True
        for request in computing:
            self._compute(request)
        for plan in metadata.stores:
            self._read(unpack_ids(plan.parts[0].block_ids), "a store")
            self._open(plan)
        if self.invalid:
            self._reject()
        self.side.step_received(output)

    def _load(self, plan, request):
        (part,) = plan.parts
        coming = [job.plan for job in self.jobs if job.plan and job.request in self.holding]
        if not self.past and any(set(one.parts[0].hashes) & set(part.hashes) for one in coming):
            raise Violation("two requests load the same block")
        is_parked = request in self.holding
        if not is_parked and not (plan.synchronous or (plan.overlap and self.near.pin())):
            raise Violation("a load inside a step has no pin")
        self._open(plan, request if is_parked else None, unpack_ids(part.block_ids).tolist())

    def _compute(self, request):
        known = request.num_computed_tokens // UNIT_TOKENS
        if not self.invalid & set(request.table):
            self._read(request.table[:known], "a step")
            for block_id in request.table[known:]:
                self.pool.blocks[block_id].has_kv = True
        request.num_computed_tokens = request.num_tokens

    def _read(self, block_ids, reader):
        if not all(self.pool.blocks[at].has_kv for at in block_ids):
            raise Violation(f"{reader} reads a block without KV")

    def _reject(self):
        """The first reader computes the blocks again. The clients of the others give up."""
        first, *others = (one for one in self.live if self.invalid & set(one.table))
        first.num_computed_tokens = 0
        self.side.reject_blocks(self.invalid)
        for request in others:
            self.finish(self.live.index(request))

    # ------------------------------------------------------------ the state

    def leftovers(self):
        core, pool = self.core, self.pool
        kept = (
            core.requests,
            core.leases,
            core.loads,
            core.parked_loads,
            core.postponed,
            core.other_loads,
            core.aside,
        )
        taken = self.scene.blocks - pool.get_num_free_blocks()
        return (
            self.live
            or self.held
            or core.reserved_blocks
            or core.asked_blocks
            or taken
            or any(kept)
        )

    def key(self):
        core, now_s = self.core, self.near.now_s
        queue, steps = self.side._matcher.queue, self.core.steps
        way = queue.aside
        with_holds = [one.request for one in self.side.retention.refreshes.held]

        def block(at):
            one = self.pool.blocks[at]
            return one.ref_cnt, one.block_hash or b"", one.has_kv and bool(one.block_hash)

        def lease(one):
            return one and (
                *(one.request_id, one.kind, one.state, one.mode, one.failed, one.is_orphan),
                *(one.begin_tokens, one.block_count, one.ranks_arriving, one.epoch),
                one.kind is LeaseKind.STORE and (one.delivered_s < now_s, steps.heard_s < now_s),
            )

        def request(one):
            own = core.requests[one.request_id]
            return (
                *(one.request_id, one.status, one.num_computed_tokens, len(one.table)),
                *(one.has_wanted_room, one.outcome, own.state, own.wait, own.keeps_turn),
                *(own.is_parked, lease(own.load), lease(own.joined.load), own.offered_free_blocks),
                *(own.skips_lookups, own.skips_stores, own.planned_tokens, own.epoch),
                *(own.local_tokens, own.hit_end_tokens, own in with_holds),
                not one.table and (own.answered_s < now_s, own.wait_deadline_s < now_s),
                *(
                    own.deadline_s < now_s,
                    own.standing.lost_tokens,
                    self._is_aside(one),
                ),
                self.scene.lost
                and (
                    own in core.aside,
                    own.standing.saved_s,
                    own.generation <= way._left_generation,
                ),
                way._reached[-1:] == [own],
                own.is_parked
                and (own.wait_deadline_s < now_s, own.wait_deadline_s < steps.heard_s),
                own.state is RequestState.ASKING and (own.is_asked_again, one.has_answer),
            )

        return (
            *(tuple(map(request, queue)) for queue in (self.running, self.holding, self.waiting)),
            tuple(sorted(map(block, range(1, self.pool.num_gpu_blocks)))),
            tuple(map(lease, core.leases.values())),
            tuple((one.request and one.request.request_id, one.must_fail) for one in self.jobs),
            tuple((one.request.request_id, one.blocks_left) for one in core.postponed),
            *(self.arrived, core.reserved_blocks, core.local_cache_is_stale),
            *map(frozenset, (self.near.flags, self.past, self.held, queue.slots.closed)),
            *(queue._has_slow_load, queue._is_idle, core.stores_keep_up),
            queue._has_slow_load and queue._searched_s < now_s,
            (way._was_in_vain, way._free_blocks, core.savings.are_left(now_s))
            if core.aside
            else None,
        )


_SHARED = {}


def _shared(kind):
    return _SHARED[kind]


class AdmissionSpace:
    """``rows`` and ``waits`` collect what the search has met."""

    def __init__(self, scene):
        self.rows, self.waits, self._worlds, self._fair = set(), set(), {}, {}
        self._first = world = World(scene)
        self._table = {at: _Noted(rows, at, self.rows) for at, rows in world.core._table.items()}
        # No decision depends on what these remember, and they are slow to copy.
        side = world.side
        shared = (
            one_group_rules(),
            side.retention.policy,
            side._capacity_misses,
            side._capacity_misses._history,
        )
        _SHARED.update((type(one), one) for one in shared)

    def first(self):
        return self._keep(self._first)

    def _keep(self, world):
        key = world.key()
        if key not in self._worlds:
            world.core._table = None
            file = io.BytesIO()
            pickler = pickle.Pickler(file)
            pickler.dispatch_table = dict.fromkeys(_SHARED, lambda one: (_shared, (type(one),)))
            # Python 3.14 pickles no counter. The copy begins with the number that this one gives.
            pickler.dispatch_table[itertools.count] = lambda one: (itertools.count, (next(one),))
            pickler.dump(world)
            self._worlds[key] = file.getvalue(), list(world.actions())
            self.waits.update(one.wait for one in world.core.requests.values())
        return key

    def visit(self, state):
        return self._worlds[state][1]

    def follow(self, state, action):
        data, actions = self._worlds[state]
        world = pickle.loads(data)
        world.core._table = self._table
        try:
            getattr(world, action[0])(*action[1:])
        except UmbpError as error:
            raise Violation(f"the core refused an event: {error}") from error
        after = later = self._keep(world)
        if action == actions[0] and world.leftovers():
            while later != state and later in self._fair:
                later = self._fair[later]
            if later == state:
                raise Violation("the engine hangs, or something is left for ever")
            self._fair[state] = after
        return after

    def tell(self, path):
        return [f"{at:3}. {' '.join(map(str, action))}" for at, action in enumerate(path, 1)]
