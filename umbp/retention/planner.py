# SPDX-License-Identifier: Apache-2.0
"""Follows each request from its arrival to its last store, and proposes its refreshes."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from umbp.prefix_use import PrefixUse
from umbp.retention.checks import Check, Checks
from umbp.retention.engine import Blocks, Ending, GpuCache, Part, PoolBlocks, PrefixRules, Request
from umbp.retention.holds import Holds
from umbp.retention.learning import Queued
from umbp.retention.policy import RetentionPolicy
from umbp.retention.proposals import Refill, Refresh, UnsentRefreshes
from umbp.retention.records import Record, Run
from umbp.retention.refreshes import Occasion, Refreshes
from umbp.retention.thrashing import ThrashingGuard

_WAIT_S: Final = 1.0
"""A request that stays in the queue for longer has waited for its turn. A lookup or a short burst
of arrivals takes less."""


class Retention:
    """Hears what an engine does, and proposes what its pool should keep.

    It hears of five things: a request's phase, the end of a transfer, a worker's report, an emptied
    cache, and a planned step. It ignores a request whose arrival it has missed.
    ``blocks_per_unit`` is the number of blocks for each hash, in all groups.

    Attributes:
        refreshes: When each request's refreshes are due.
        policy: What the traffic has taught.
    """

    def __init__(
        self,
        rules: PrefixRules,
        gpu: GpuCache,
        pool: PoolBlocks,
        blocks_per_unit: float,
        clock: Callable[[], float],
    ) -> None:
        self._rules, self._gpu, self._clock = rules, gpu, clock
        self._full = [group for group in rules.groups if group.needs_all_blocks]
        # A prefix lasts longer in a larger pool. A refresh also finds losses, hence the cap.
        aging = max(1, gpu.block_count // 2, min(pool.exclusive // 4, 2 * gpu.block_count))
        self.refreshes = Refreshes(rules.hash_tokens, blocks_per_unit, rules.keys_per_unit, aging)
        self.policy = RetentionPolicy(rules, gpu, pool, blocks_per_unit)
        self._unsent = UnsentRefreshes(rules)
        self._holds = Holds(rules, self._unsent)
        self._checks = Checks(gpu, clock)
        self._thrashing = ThrashingGuard(rules, gpu, self.policy, self.refreshes)
        self._records: dict[Request, Record] = {}
        # The records that have a run. A long queue must not slow down the searches among them.
        self._started: dict[Record, None] = {}
        # The generation and the beginning of the last hold that ended. A request's hold ends just
        # before the request starts, so ``_begin_run`` finds its time in the queue here.
        self._released = -1, 0

    # ------------------------------------------------------------ a request's phases, in order

    def queued(self, request: Request, tokens: int, priority: int = 0) -> None:
        """A new or preempted request of ``tokens`` waits. The lowest ``priority`` starts first."""
        if (record := self._records.get(request)) is None:
            record = self.refreshes.queue.arrive(request, tokens, priority, self._clock())
            self._records[request] = record
        self.refreshes.enqueue(record, tokens)

    def set_aside(self, request: Request) -> None:
        """Later requests may pass a waiting one, so the rest of its prefix loses its hold."""
        if (record := self._records.get(request)) is not None:
            self.refreshes.queue.remove(record)
            self._release(record)

    def admitted(self, request: Request) -> None:
        """A request has got GPU blocks, so it gets no new hold. One that it has lasts on."""
        if (record := self._records.get(request)) is not None:
            record.has_waited = self._clock() - record.arrived_s > _WAIT_S
            self.refreshes.queue.remove(record)

    def outdated(self, request: Request) -> None:
        """A request from before the last reset computes, so no key of the pool is its own."""
        if (record := self._records.get(request)) is not None:
            self._release(record)

    def started(self, request: Request, gpu_tokens: int) -> None:
        """A request computes. The GPU may have had any block within its first ``gpu_tokens``.

        These get a check. If the pool is exclusive, the whole hit gets deferred stores instead, and
        the pool evicts its copies first.
        """
        if (record := self._records.get(request)) is None:
            return
        self._release(record)
        self.refreshes.keep_fresh(record, self._clock())
        run, policy, hit_tokens = self._begin_run(record), self.policy, request.planned_tokens
        if policy.is_exclusive or hit_tokens:
            policy.choose_mode()
        if policy.is_exclusive and hit_tokens and self._gpu.defer_again(request, None):
            ranges = [self._rules.block_ends(group, hit_tokens) for group in self._full]
            self._unsent.propose(request, PrefixUse.SPARE, ranges)
        elif end := min(gpu_tokens, hit_tokens):
            ranges = self._rules.used_ranges(end, end)
            refresh = self._unsent.propose(request, PrefixUse.RUNNING, ranges)
            self._check(record, run, refresh, gpu_tokens, self._gpu.blocks_of(request))

    def finished(self, request: Request, ending: Ending) -> Refill | None:
        """The engine has planned a request's last store, and has not yet freed its blocks.

        The request gets its priority, which its last refresh will carry. In the exclusive mode, its
        blocks get deferred stores. Returns what a thrashing pool should get again.
        """
        record = self._records.get(request)
        if record is None or not (record.run or ending.has_blocks):
            return None
        # A request with a synchronous load may end before the end of that load lets it start.
        run, policy = record.run or self._begin_run(record), self.policy
        found = max(run.resumed_tokens, ending.found_tokens)
        run.priority = policy.observe(request, ending, run.queued, found)
        record.reused_tokens = policy.reused_tokens
        self.refreshes.queue.pool_tokens = policy.pool_tokens
        if record.is_urgent:
            # However much the others reuse, LRU would keep this prompt longer than theirs.
            run.priority = policy.now
        run.number = policy.now
        policy.choose_mode()
        run.is_evict_first = policy.is_exclusive and self._gpu.defer_again(request, ending.table)
        policy.blocks.note(ending.table, request.local_tokens, run.priority)
        if run.is_evict_first or not self._thrashing.gives_up(request, run):
            return None
        return self._store_again(record, run) if self._gpu.may_store_again(request) else None

    def ended(self, request: Request, *, has_blocks: bool) -> None:
        """The engine has dropped a request. Its stores may go on."""
        if (record := self._records.get(request)) is None:
            return
        record.has_ended = True
        self.refreshes.queue.forget(record, has_run=has_blocks)
        self._release(record)
        if record.run is None:
            del self._records[request]

    def drained(self, request: Request) -> None:
        """The transfers of an ended request have ended, too, so it gets its last refresh."""
        record = self._records.pop(request, None)
        if record is None or (run := record.run) is None:
            return
        record.run = None
        self._started.pop(record, None)
        refresh = self._rank(request, run)
        if refresh and self._thrashing.competes_with_holds() and not run.is_given_up:
            self._watch(record, run, refresh, request.planned_tokens, self._gpu.blocks_of(request))

    # ------------------------------------------------------------ transfers that have ended

    def stored(self, request: Request, parts: Sequence[Part]) -> None:
        """A request has stored new blocks. An undersized pool evicts them first while it runs.

        They were stored only for the disk, and stay until it has them. Like all other blocks on
        the GPU, they get deferred stores.
        """
        record = self._records.get(request) if self.policy.is_undersized else None
        is_running = record is not None and record.run is not None and record.run.priority is None
        if is_running and self._gpu.defer_stored(request, parts):
            for part in parts:
                self._unsent.propose_spare(request, part.block_hashes, part.group_index)

    def offloaded(self, parts: Sequence[Part]) -> None:
        """A deferred store has ended, so its blocks get the priority of their last request."""
        for part in parts:
            for refresh, hash_index in self.policy.blocks.take(part, self.policy.now):
                self._unsent.refreshes.append(refresh)
                self._holds.note_stored(self.refreshes.held, refresh.hashes[0], hash_index)

    def refilled(self, source: object) -> None:
        """A refill for the engine's request ``source`` has ended. The objects get its priority."""
        for check in self._checks.after_last_refresh(source):
            self._rank(check.record.request, check.run)

    # ------------------------------------------------------------ the workers' reports

    def lost(self, check_id: int, hash_indexes: Mapping[int, Sequence[int]]) -> Refill | None:
        """The pool lacks these blocks of a check, by group index. Returns what to store again."""
        check = self._checks.get(check_id)
        if check is None or check.record.request.skips_stores:
            return None
        self._thrashing.note_loss(check, hash_indexes)
        if check.blocks is None:
            return None
        return Refill(check.record.request, check.blocks, hash_indexes, check.end_tokens)

    def found(self, request: Request, rank: int, hash_indexes: Sequence[int], end: int) -> None:
        """A rank has told what it has of a held prefix. ``HeldPrefix.note`` explains the values."""
        record = self._records.get(request)
        if record is not None and (hold := record.hold) is not None and hold.prefix is not None:
            hold.prefix.note(rank, hash_indexes, end)
            self.refreshes.count_keys(hold, hold.prefix.key_count())

    # ------------------------------------------------------------ emptied caches

    def pool_emptied(self) -> None:
        """A reset has hidden all keys, so the runs, checks and unsent refreshes are forgotten."""
        for record in self._started:
            record.run = None
            if record.has_ended:
                self._records.pop(record.request, None)
        self._started.clear()
        self._unsent.drop_keys()
        for part in (self.refreshes, self._holds, self._checks, self.policy):
            part.reset()

    def gpu_emptied(self) -> None:
        """The engine has emptied its own cache, so the pool's copies are the only ones."""
        self.policy.reset_gpu()
        for record in self._started:
            if record.run is not None:
                record.run.is_evict_first = False

    # ------------------------------------------------------------ a planned step

    def step(self, *, has_transfers: bool) -> None:
        """Proposes the holds and refreshes that are due. Call it once a step's stores are open."""
        if not self.refreshes.are_due(now_s := self._clock()):
            return
        due = self.refreshes.take_due(now_s, has_transfers=has_transfers)
        for record, occasion, is_advanced in due:
            if occasion is Occasion.RELEASE:
                self._end_hold(record)
            elif occasion is Occasion.RUNNING:
                self._refresh_running(record)
            else:
                if occasion is Occasion.HOLD:
                    record.held_since = self.policy.now
                    refresh = self._holds.begin(record, self._started)
                else:
                    refresh = self._holds.renew(record)
                if is_advanced:
                    refresh.priority = 1

    def take_refreshes(self) -> list[Refresh]:
        """Returns the refreshes that were proposed since the last call, in order."""
        if not (self._unsent.refreshes or self.policy.has_news):
            return []
        self._checks.send()
        self._holds.repeat_outdated()
        return self._unsent.take() + self.policy.take_refreshes(self._started)

    # ------------------------------------------------------------ the refreshes of one request

    def _release(self, record: Record) -> None:
        if self.refreshes.release(record):
            self._end_hold(record)

    def _end_hold(self, record: Record) -> None:
        self._released = record.request.generation, record.held_since
        self._holds.end(record)

    def _begin_run(self, record: Record) -> Run:
        now, (generation, arrived), request = self.policy.now, self._released, record.request
        queued = Queued(
            arrived if generation == request.generation else now, now, record.has_waited
        )
        record.run, self._started[record] = Run(request.planned_tokens, queued), None
        return record.run

    def _refresh_running(self, record: Record) -> None:
        """Refreshes and checks the blocks of a long-running request.

        Leaves out full attention if the pool is exclusive or thrashing.
        """
        request, run, rules = record.request, record.run, self._rules
        if run is None:
            return
        end = min(request.planned_tokens, len(request.source.block_hashes) * rules.hash_tokens)
        ranges = rules.used_ranges(min(run.resumed_tokens, end), end)
        if self._thrashing.gives_up(request, run) or self.policy.is_exclusive:
            # Blocks of full attention are stored again after the request's end.
            ranges = [one for one in ranges if all(one[0] != full.index for full in self._full)]
        if end and ranges:
            refresh = self._unsent.propose(request, PrefixUse.RUNNING, ranges)
            self._watch(record, run, refresh, end, self._gpu.blocks_of(request))

    def _store_again(self, record: Record, run: Run) -> Refill | None:
        """Returns a refill of a whole prompt. The pool copies only the blocks that it lacks."""
        request, end = record.request, record.request.planned_tokens
        ranges = self._thrashing.whole_prompt(end)
        refresh = self._unsent.propose(request, PrefixUse.RUNNING, ranges)
        # All blocks are stored now, so this check only says whether the pool is still thrashing.
        if (check := self._watch(record, run, refresh, end, None)) is None:
            return None
        hash_indexes = {index: range(*bounds) for index, *bounds in ranges}
        return Refill(request, self._gpu.blocks_of(request), hash_indexes, check.end_tokens)

    def _rank(self, request: Request, run: Run) -> Refresh | None:
        """Proposes a finished request's last refreshes, and returns the one with its priority.

        If it ended in the exclusive mode, the pool will evict its blocks of full attention first.
        That leaves out those whose deferred store has begun, because the GPU may have lost them.
        """
        if run.priority is None:
            return None
        rules, hashes = self._rules, request.source.block_hashes
        refresh: Refresh | None = None
        if not (run.is_evict_first and rules.is_simple):
            ranges = rules.used_ranges(run.resumed_tokens, len(hashes) * rules.hash_tokens)
            refresh = self._unsent.propose(request, PrefixUse.IDLE, ranges)
            refresh.priority = run.priority
        for group in self._full if run.is_evict_first else ():
            index, *bounds = rules.block_ends(group, request.planned_tokens)
            on_gpu = self._gpu.still_deferred(hashes[slice(*bounds)], group)
            self._unsent.propose_spare(request, on_gpu, index)
        return refresh

    def _check(
        self, record: Record, run: Run, refresh: Refresh, end_tokens: int, blocks: Blocks | None
    ) -> Check | None:
        """Has the workers report what the pool lacks of a refresh, if the request may store."""
        if (check := self._checks.begin(record, run, end_tokens, blocks)) is None:
            return None
        gpu, request = self._gpu, record.request
        refresh.check_id, refresh.ignores_disk = request.generation, self.policy.is_disk_slow
        if gpu.has_deferred and not (gpu.defers or self.policy.is_exclusive):
            # The refill takes over. A hot prefix would otherwise stay deferred for ever.
            hash_count = check.end_tokens // self._rules.hash_tokens
            gpu.cancel(request.source.block_hashes[:hash_count], self._full)
        return check

    def _watch(
        self, record: Record, run: Run, refresh: Refresh, end_tokens: int, blocks: Blocks | None
    ) -> Check | None:
        """Like ``_check``, but a loss may also show that the pool is thrashing."""
        if (check := self._check(record, run, refresh, end_tokens, blocks)) is not None:
            check.is_watched = True
        return check
