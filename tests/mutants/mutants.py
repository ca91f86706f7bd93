# SPDX-License-Identifier: Apache-2.0
"""Mutants: small edits of umbp's source that each introduce a bug.

The tests that a mutant names must catch it. ``make prove`` applies the mutants one at a time, and
prints which were caught. ``test_mutants_apply.py`` checks that each still fits the source.
"""

from typing import Final

import attrs

SEARCH: Final = "tests/property/test_exhaustive.py"
ADMISSION: Final = "tests/property/test_exhaustive_admission.py"
FAILED_STEPS: Final = "tests/cases/test_failed_steps.py"
SLOW_STEPS: Final = "tests/cases/test_slow_steps.py"
OVERLOAD: Final = "tests/cases/test_overload.py"
FILLS: Final = "tests/unit/connector/test_load_fills.py"
GPU_BLOCKS: Final = "tests/cases/test_gpu_blocks.py"
RESETS: Final = "tests/cases/test_busy_resets.py"
SCHEDULER: Final = "tests/property/test_scheduler_machine.py"
LAZY: Final = "tests/unit/connector/test_lazy.py"
WORKER: Final = "tests/property/test_exhaustive_worker.py"
DISK: Final = "tests/unit/backends/cache/disk/test_disk_faults.py"
DISK_EVICTION: Final = "tests/unit/backends/cache/disk/test_disk_eviction.py"
DISK_EPOCHS: Final = "tests/cases/test_disk_epochs.py"
DISK_OVERLOAD: Final = "tests/unit/backends/cache/disk/test_disk_overload.py"
DISK_SHARES: Final = "tests/unit/backends/cache/disk/test_disk_shares.py"
SEGMENTS: Final = "tests/unit/backends/cache/disk/test_segment_store.py"
MANAGER: Final = "tests/unit/backends/cache/test_manager.py"
PREFIXES: Final = "tests/cases/test_prefixes.py"
PRIORITY: Final = "tests/property/test_priority_policy.py"
CLIENT: Final = "tests/unit/backends/cache/test_client.py"
EPOCH: Final = "tests/unit/backends/test_shared_epoch.py"
OVERLAP: Final = "tests/property/test_overlap.py"
CHOICES: Final = "tests/cases/test_overlap_choices.py"
ARRIVALS: Final = "tests/unit/connector/test_worker_arrivals.py"


@attrs.frozen
class Mutant:
    """An edit that introduces a bug.

    Attributes:
        name: The bug in a few words.
        file: The file to edit, relative to the project's root.
        before: Text that occurs exactly once in the file.
        after: The text that replaces it.
        tests: Test files. At least one of their tests must fail.
    """

    name: str
    file: str
    before: str
    after: str
    tests: tuple[str, ...]


MUTANTS: Final = (
    Mutant(
        "the threads of a rank stay on GPU 0",
        "umbp/threads.py",
        "        if index:",
        "        if False:",
        ("tests/unit/test_threads.py",),
    ),
    Mutant(
        "an adapter that is not read in time counts as unchanged",
        "umbp/connector/identity/adapters.py",
        "content.done() else _UNKNOWN",
        "content.done() else None",
        ("tests/unit/connector/identity/test_adapters.py",),
    ),
    Mutant(
        "transfers run on plain threads",
        "umbp/backends/job_runner.py",
        'Thread(self._work, f"{self._name}-{index}")',
        "threading.Thread(target=self._work, daemon=True)",
        ("tests/unit/test_threads.py",),
    ),
    Mutant(
        "a step that starts a request does not wait for open loads",
        "umbp/fsm/admission.py",
        "(starts_requests or ",
        "(False or ",
        (ADMISSION,),
    ),
    Mutant(
        "blocks of a store are not pinned",
        "umbp/connector/scheduler/driver.py",
        "self._pins.pin(lease)\n                    lazy = ",
        "lazy = ",
        (SCHEDULER,),
    ),
    Mutant(
        "requests that have loaded may take all blocks, so that none can start",
        "umbp/fsm/waits.py",
        "core.reserved_blocks - request.reserved_blocks",
        "0",
        (ADMISSION,),
    ),
    Mutant(
        "later requests pass one that waits behind a failed load",
        "umbp/fsm/waits.py",
        ": facts.is_behind,",
        ": False,",
        (ADMISSION,),
    ),
    Mutant(
        "later requests pass one that waits for a store",
        "umbp/fsm/waits.py",
        'are stored.",\n        may_pass=False',
        'are stored.",\n        may_pass=True',
        (ADMISSION,),
    ),
    Mutant(
        "later requests pass one that waits for reserved blocks",
        "umbp/fsm/waits.py",
        'for all.",\n        may_pass=False',
        'for all.",\n        may_pass=True',
        (ADMISSION,),
    ),
    Mutant(
        "a slow lookup holds up the queue",
        "umbp/fsm/waits.py",
        'has answered.",\n        may_pass=True',
        'has answered.",\n        may_pass=False',
        (ADMISSION,),
    ),
    Mutant(
        "no request shares a load",
        "umbp/fsm/waits.py",
        "may_join and bool(facts.shared_job_id)",
        "False",
        (ADMISSION,),
    ),
    Mutant(
        "a request loses its place when its answer grows old",
        "umbp/fsm/admission.py",
        " and not request.keeps_place",
        "",
        (ADMISSION,),
    ),
    Mutant(
        "vLLM stops before the parked requests that would free the reserve",
        "umbp/fsm/admission.py",
        " and not request.is_parked",
        "",
        ("tests/property/test_second_connector.py",),
    ),
    Mutant(
        "vLLM passes over any number of requests",
        "umbp/fsm/admission.py",
        " and facts.skipped < SKIPS_MAX",
        "",
        (OVERLOAD,),
    ),
    Mutant(
        "a running request is never refreshed",
        "umbp/fsm/refreshes.py",
        "self.moved_blocks >= due_blocks or now_s >= due_s",
        "False",
        (OVERLOAD,),
    ),
    Mutant(
        "a postponed store takes blocks that vLLM has reused",
        "umbp/connector/scheduler/block_pool.py",
        "block_hash == key or key in others",
        "block_hash is not None",
        (OVERLOAD,),
    ),
    Mutant(
        "only the first piece of a streaming prompt is stored",
        "umbp/fsm/effects.py",
        "max(request.store_end_tokens, event.store_end_tokens)",
        "request.store_end_tokens",
        (OVERLOAD,),
    ),
    Mutant(
        "a step is stored before vLLM has accepted it",
        "umbp/fsm/steps.py",
        "own = self.number if computes else math.inf",
        "own = math.inf",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a store waits only for the step that carries it",
        "umbp/fsm/steps.py",
        "next((one.number for one in self.under_way if one.computes), own)",
        "own",
        (FAILED_STEPS,),
    ),
    Mutant(
        "the stores of a failed step start after all",
        "umbp/connector/scheduler/outcomes.py",
        "lease.step >= lost[0].number",
        "False",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a deferred store waits for no step",
        "umbp/connector/scheduler/driver.py",
        "lazy.last_step(lease) if lazy",
        "0 if lazy",
        (FAILED_STEPS,),
    ),
    Mutant(
        "the blocks of a failed step stay in vLLM's cache",
        "umbp/connector/vllm_compat/scheduler.py",
        "        self._isolate_started()\n        self._evict_all()\n",
        "",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a window that begins after a failed load is stored",
        "umbp/connector/scheduler/outcomes.py",
        " or not invalid_hashes.isdisjoint(own)",
        "",
        (FAILED_STEPS,),
    ),
    Mutant(
        "another request's postponed store keeps a block of a failed load",
        "umbp/connector/scheduler/outcomes.py",
        "not wrong.isdisjoint(part.block_hashes)",
        "False",
        ("tests/property/test_second_connector.py",),
    ),
    Mutant(
        "a worker ignores the transfers of a lost step",
        "umbp/connector/redelivery.py",
        "if one.number in self._missed]",
        "if False]",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a worker keeps the answers that a failed step has lost",
        "umbp/connector/redelivery.py",
        "said.step < repeat.before_step and said.serial not in repeat.heard[self._rank]",
        "False",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a slow step counts against a transfer",
        "umbp/fsm/steps.py",
        "self._heard_s < deadline_s",
        "now_s < deadline_s",
        (SLOW_STEPS,),
    ),
    Mutant(
        "a hit leaves out the margin below a window",
        "umbp/connector/groups.py",
        "    vllm_compat.search_margins(shadow)\n",
        "",
        (FILLS,),
    ),
    Mutant(
        "a load leaves an allocated block unfilled",
        "umbp/connector/hits.py",
        "NULL_BLOCK_ID) != len(wanted)",
        "NULL_BLOCK_ID) < len(wanted)",
        (FILLS,),
    ),
    Mutant(
        "pinned blocks make a reset fail",
        "umbp/connector/scheduler/side.py",
        "            scheduler.reset_despite_pins(self._resets)\n",
        "            pass\n",
        (RESETS,),
    ),
    Mutant(
        "a request from before a reset puts old KV into the cache",
        "umbp/connector/vllm_compat/scheduler.py",
        "if not is_isolated(request):",
        "if False:",
        (RESETS,),
    ),
    Mutant(
        "preemption gives back the pins of stores that are still read",
        "umbp/fsm/effects.py",
        "    core.filling.pop(request.request_id, None)\n    core.counters.preemptions += 1\n",
        "    core.filling.pop(request.request_id, None)\n    core.counters.preemptions += 1\n"
        "    for lease in core.leases.values():\n"
        "        if lease.request is request and lease.pins_blocks:\n"
        "            core.emit(commands.ReleasePins(lease))\n",
        (SEARCH,),
    ),
    Mutant(
        "a layer does not wait for its stage",
        "umbp/connector/worker/layers.py",
        "arrival.wait(self._stages.stage_of.get(name, 0))",
        "pass",
        (OVERLAP,),
    ),
    Mutant(
        "a full graph waits only for stage 0",
        "umbp/connector/worker/stages.py",
        "self._unhooked.get(kind, STAGES_MAX)",
        "0",
        (OVERLAP,),
    ),
    Mutant(
        "an indexer gets a stage of its own",
        "umbp/connector/worker/stages.py",
        " if name in self._known]",
        "]",
        (OVERLAP,),
    ),
    Mutant(
        "a half-filled block arrives after the step has begun",
        "umbp/connector/worker/stages.py",
        "count - self._tails_first",
        "count",
        (OVERLAP,),
    ),
    Mutant(
        "a request runs before its recurrent state has arrived",
        "umbp/connector/worker/layers.py",
        "        if self.begun_s is None:\n            return False\n",
        "        if self.begun_s is None:\n            return True\n",
        (OVERLAP,),
    ),
    Mutant(
        "a load is promised although a rank has not pinned it",
        "umbp/connector/scheduler/overlap.py",
        "        return is_pinned\n",
        "        return True\n",
        (CHOICES,),
    ),
    Mutant(
        "pins that no load takes never end",
        "umbp/connector/worker/side.py",
        "            self.layers.pins.expire(metadata.last_pin_id)\n",
        "",
        (CHOICES,),
    ),
    Mutant(
        "a late question leaves a pin behind",
        "umbp/backends/lookup/pins.py",
        "question.question_id > self._expired_id",
        "True",
        (OVERLAP,),
    ),
    Mutant(
        "a promised load does not pin its blocks",
        "umbp/fsm/effects.py",
        "lease.ranks_left\n    _pin_load(core, lease)\n",
        "lease.ranks_left\n",
        (CHOICES,),
    ),
    Mutant(
        "an answer for an earlier life is taken for the present one's",
        "umbp/fsm/core.py",
        "        if request.state is not _LOADING or request.load_job_id != lease.job_id:\n"
        "            self._fire(request, _LEASE_CLOSED)\n",
        "        if request.state is not _LOADING:\n"
        "            self._fire(request, _LEASE_CLOSED)\n",
        (SEARCH,),
    ),
    Mutant(
        "a load that has ended is reported in every step from then on",
        "umbp/connector/worker/outbox.py",
        "        received, self._received = self._received, set()\n",
        "        received = set(self._received)\n",
        (WORKER,),
    ),
    Mutant(
        "a transfer ends without the last rank",
        "umbp/fsm/core.py",
        "        self._all_ranks = (1 << limits.rank_count) - 1\n",
        "        self._all_ranks = (1 << max(1, limits.rank_count - 1)) - 1\n",
        (SEARCH,),
    ),
    Mutant(
        "keys do not carry the epoch",
        "umbp/keys.py",
        "        return _PREFIX.pack(self.namespace, epoch, group_index, rank)\n",
        "        return _PREFIX.pack(self.namespace, 0, group_index, rank)\n",
        (SCHEDULER,),
    ),
    Mutant(
        "all ranks share one object",
        "umbp/keys.py",
        "        return _PREFIX.pack(self.namespace, epoch, group_index, rank)\n",
        "        return _PREFIX.pack(self.namespace, epoch, group_index, 0)\n",
        (SCHEDULER,),
    ),
    Mutant(
        "a lookup may take as long as a request may be idle",
        "umbp/fsm/table.py",
        '_P.ASKING: Deadline("lookup_timeout_s"',
        '_P.ASKING: Deadline("idle_timeout_s"',
        (SCHEDULER, SEARCH),
    ),
    Mutant(
        "a boundary is keyed one unit off",
        "umbp/connector/groups.py",
        "            index = boundary // self.hash_tokens - 1\n",
        "            index = boundary // self.hash_tokens\n",
        (SCHEDULER,),
    ),
    Mutant(
        "blocks that a stalled load may still write are not pinned",
        "umbp/fsm/effects.py",
        "    lease.ranks_stalled |= 1 << event.rank\n    _pin_load(core, lease)\n",
        "    lease.ranks_stalled |= 1 << event.rank\n",
        (SEARCH,),
    ),
    Mutant(
        "a request whose load failed tries again",
        "umbp/fsm/effects.py",
        "    request.load_job_id = None\n    request.skips_lookups = True\n",
        "    request.load_job_id = None\n",
        (SEARCH, SCHEDULER),
    ),
    Mutant(
        "keys that failed a moment ago are looked up as if nothing had been",
        "umbp/fsm/quarantine.py",
        "        return {block_hash for block_hash in block_hashes if block_hash in self._until}\n",
        "        return set()\n",
        ("tests/cases/test_theme_03_load_failures.py",),
    ),
    Mutant(
        "tokens that asynchronous scheduling only expects count as computed",
        "umbp/connector/scheduler/stores.py",
        "    return int(request.num_computed_tokens - request.num_output_placeholders)\n",
        "    return int(request.num_computed_tokens)\n",
        ("tests/cases/test_theme_04_planning.py",),
    ),
    Mutant(
        "a load that was on its way during a reset is good",
        "umbp/connector/worker/epochs.py",
        "        return epoch == self.current\n",
        "        return True\n",
        (SCHEDULER,),
    ),
    Mutant(
        "what a failed synchronous load left behind stays in the engine's cache",
        "umbp/connector/scheduler/outcomes.py",
        "            self._pins.uncache(request, valid_tokens, self._rules)\n",
        "",
        ("tests/cases/test_theme_03_load_failures.py",),
    ),
    Mutant(
        "after a failed synchronous load, lives that may share its blocks go on storing",
        "umbp/fsm/effects.py",
        "    if lease.failed_after_success or (lease.synchronous and lease.failed):\n",
        "    if lease.failed_after_success:\n",
        (SEARCH, SCHEDULER),
    ),
    Mutant(
        "one rank that holds an object is enough for a hit",
        "umbp/backends/lookup/local.py",
        "np.logical_and.reduce",
        "np.logical_or.reduce",
        ("tests/cases/test_theme_07_ranks.py",),
    ),
    Mutant(
        "a forked child looks blocks up in its copy of the parent's pool",
        "umbp/backends/lookup/local.py",
        "os.register_at_fork(after_in_child=LOCAL_POOLS.clear)\n",
        "",
        ("tests/unit/backends/lookup/test_local_lookups.py",),
    ),
    Mutant(
        "a port admits every key",
        "umbp/backends/lookup/ports.py",
        "credentials == self._credentials",
        "True",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "a port is open on all interfaces",
        "umbp/backends/lookup/ports.py",
        "if own.is_unspecified:",
        "if False:",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "a pool in this process answers for those on other hosts",
        "umbp/backends/lookup/client.py",
        "len(pools) == len(self._ranks)",
        "len(pools) == len(self._paths)",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "each lookup waits for a slow link",
        "umbp/backends/lookup/breaker.py",
        "self._timeouts += 1",
        "pass",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "a port behind a firewall goes unnoticed",
        "umbp/backends/lookup/ports.py",
        "zmq.IMMEDIATE, 1",
        "zmq.IMMEDIATE, 0",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "a socket on this host answers for a rank on another",
        "umbp/connector/handshake.py",
        "greetings[rank].host != host",
        "False",
        ("tests/cases/test_handshake.py",),
    ),
    Mutant(
        "the scheduler pins at sockets that it cannot reach",
        "umbp/connector/handshake.py",
        " and not distant else",
        " else",
        ("tests/cases/test_handshake.py",),
    ),
    Mutant(
        "null blocks are stored like others",
        "umbp/connector/groups.py",
        "if block_id != NULL_BLOCK_ID and (reachable is None or reachable[at])\n",
        "if reachable is None or reachable[at]\n",
        (SCHEDULER,),
    ),
    Mutant(
        "a life that began before a reset stores under the new epoch",
        "umbp/fsm/store_rules.py",
        "        if request.state is not _RUNNING or request.epoch != self.epoch:\n"
        "            return None\n",
        "        if request.state is not _RUNNING:\n            return None\n",
        (SEARCH, SCHEDULER),
    ),
    Mutant(
        "free blocks are given back when the workers have heard of their store",
        "umbp/fsm/core.py",
        '            raise UsageError(f"transfer {event.job_id} is not open")\n'
        "        self._fire(lease, event)\n",
        '            raise UsageError(f"transfer {event.job_id} is not open")\n'
        "        self._fire(lease, event)\n"
        "        if lease.request is None:\n"
        "            lease.pins_blocks = False\n"
        "            self.pinned_blocks -= lease.block_count\n"
        "            self.emit(commands.ReleasePins(lease))\n",
        (SEARCH, SCHEDULER),
    ),
    Mutant(
        "a free block is stored under the hash that it had when it was noted",
        "umbp/connector/scheduler/lazy.py",
        "        key: bytes | None = block.block_hash\n",
        "        key = next((key for key, at in noted.items() if at == block_id), None)\n",
        (SCHEDULER, LAZY),
    ),
    Mutant(
        "any free block of a hash that was noted is stored",
        "umbp/connector/scheduler/lazy.py",
        "        if noted.get(key) == block_id:\n",
        "        if key in noted:\n",
        (LAZY,),
    ),
    Mutant(
        "free blocks from before a reset are stored after it",
        "umbp/fsm/store_rules.py",
        '        if self.local_cache_is_stale:\n            return "declined_stale_epoch"\n',
        "",
        (SEARCH,),
    ),
    Mutant(
        "blocks that admitted requests count on are pinned",
        "umbp/connector/scheduler/lazy.py",
        "get_num_free_blocks()) - reserved_blocks - self._step\n",
        "get_num_free_blocks())\n",
        (LAZY,),
    ),
    Mutant(
        "a step reads a load whose last bytes are still to come",
        "umbp/connector/worker/side.py",
        "        elif self._transfers.open and not self._is_idle:\n"
        "            self._order_arrivals()\n",
        "",
        (WORKER,),
    ),
    Mutant(
        "blocks that an arriving load still writes are not pinned",
        "umbp/fsm/effects.py",
        "    lease.ranks_arriving |= 1 << event.rank\n    _pin_load(core, lease)\n",
        "    lease.ranks_arriving |= 1 << event.rank\n",
        (SCHEDULER,),
    ),
    Mutant(
        "an arriving load gives its blocks back when the request goes on",
        "umbp/fsm/core.py",
        "            self._fire(request, _LOAD_STALLED if lease.failed else _LOAD_ARRIVED)\n",
        "            self._fire(request, _LOAD_STALLED if lease.failed else _LOAD_ARRIVED)\n"
        "            if not lease.failed:\n"
        "                lease.pins_blocks = False\n"
        "                self.pinned_blocks -= lease.block_count\n"
        "                self.emit(commands.ReleasePins(lease))\n",
        (SCHEDULER,),
    ),
    Mutant(
        "a load from before a reset arrives after it",
        "umbp/connector/worker/transfers.py",
        "                and self._epochs.is_present(job.plan.epoch)\n",
        "",
        (WORKER,),
    ),
    Mutant(
        "a load that has arrived is reported again when it ends",
        "umbp/fsm/jobs.py",
        "    Row(JobSucceeded, (_S.REPORTED,), _S.ANSWERED, _ANSWER_SUCCESS),\n",
        "    Row(JobSucceeded, (_S.REPORTED,), _S.ANSWERED, _FINISH),\n",
        (WORKER,),
    ),
    Mutant(
        "a load that arrived before a reset has failed after it",
        "umbp/fsm/jobs.py",
        "    Row(JobOutdated, (_S.REPORTED,), _S.ANSWERED, _ANSWER_SUCCESS),\n",
        "    Row(JobOutdated, (_S.REPORTED,), _S.ANSWERED, _ANSWER_FAILURE),\n",
        (WORKER,),
    ),
    Mutant(
        "the blocks of a stalled load are freed while the backend may still write them",
        "umbp/fsm/jobs.py",
        "_FAIL_EARLY: Final = Report(LoadReport.FAILED, Answer.STALLED)\n",
        "_FAIL_EARLY: Final = Report(LoadReport.FAILED, Answer.FAILED)\n",
        (WORKER,),
    ),
    Mutant(
        "the blocks of an arriving load are freed before its last bytes are written",
        "umbp/fsm/jobs.py",
        "_FINISH_EARLY: Final = Report(LoadReport.FINISHED, Answer.ARRIVING)\n",
        "_FINISH_EARLY: Final = Report(LoadReport.FINISHED, Answer.SUCCEEDED)\n",
        (WORKER,),
    ),
    Mutant(
        "a stalled load is reported again when it ends",
        "umbp/fsm/jobs.py",
        "    Row(JobFailed, (_S.STALLED,), _S.ANSWERED, _ANSWER_FAILURE),\n",
        "    Row(JobFailed, (_S.STALLED,), _S.ANSWERED, _FAIL),\n",
        (WORKER,),
    ),
    Mutant(
        "the engine goes on after a load has failed that vLLM may have read",
        "umbp/fsm/jobs.py",
        "    Row(JobFailed, (_S.REPORTED,), _S.UNSAFE),\n",
        "    Row(JobFailed, (_S.REPORTED,), _S.ANSWERED, _ANSWER_FAILURE),\n",
        (WORKER,),
    ),
    Mutant(
        "a load from before a reset is good if another engine has reset the cache",
        "umbp/connector/worker/epochs.py",
        "            return False\n        return epoch == self.current\n",
        "            pass\n        return epoch == self.current\n",
        (WORKER,),
    ),
    Mutant(
        "a failed synchronous load is computed with",
        "umbp/fsm/jobs.py",
        "_FAIL_SYNC: Final = Report(LoadReport.INVALID, Answer.FAILED)\n",
        "_FAIL_SYNC: Final = Report(None, Answer.FAILED)\n",
        (WORKER,),
    ),
    Mutant(
        "jobs of a step that vLLM cuts short are never answered",
        "umbp/connector/worker/side.py",
        "        if self._loads or self._stores:\n            self._drop_unsent()\n",
        "",
        (WORKER,),
    ),
    Mutant(
        "a request goes on from what one rank restores and another does not",
        "umbp/fsm/core.py",
        "_LOAD_STALLED if lease.failed else _LOAD_ARRIVED)\n",
        "_LOAD_ARRIVED)\n",
        (SEARCH,),
    ),
    Mutant(
        "lives go on storing that may have read a load which could not fail, and did",
        "umbp/fsm/core.py",
        "        if lease.ranks_arriving >> event.rank & 1:\n"
        "            lease.failed_after_success = True\n",
        "",
        (SEARCH,),
    ),
    Mutant(
        "what is computed beside a load waits for it",
        "umbp/connector/worker/side.py",
        "            if self._is_idle or self._overlaps:\n"
        "                self._transfers.report_arrivals(is_idle=self._is_idle)\n",
        "            self._is_idle = True\n"
        "            self._transfers.report_arrivals(is_idle=True)\n",
        (ARRIVALS,),
    ),
    Mutant(
        "stores of a step that computes nothing are not ordered after loads that arrive",
        "umbp/connector/worker/side.py",
        "already made the GPU wait for these loads.\n            self._order_arrivals()\n",
        "already made the GPU wait for these loads.\n            pass\n",
        (ARRIVALS, WORKER),
    ),
    Mutant(
        "an object on disk is found before its bytes are written",
        "umbp/backends/cache/disk/store.py",
        "                    part = slice(first, first + len(slots))\n",
        "                    part = slice(first, first + len(slots))\n"
        "                    segment.records[slots] = records[part]\n"
        "                    self.index.add(segment, slots)\n",
        (DISK,),
    ),
    Mutant(
        "bytes from disk are not compared with their checksum",
        "umbp/backends/cache/disk/store.py",
        " != entry.checksum:",
        " is None:",
        (SEGMENTS,),
    ),
    Mutant(
        "a record that was cut short names an object on disk",
        "umbp/backends/cache/disk/formats.py",
        '    records["id"][records["crc"] != crcs(records)] = 0\n',
        "",
        (SEGMENTS,),
    ),
    Mutant(
        "the disk evicts a block before its children",
        "umbp/backends/cache/disk/index.py",
        "if place is None or place[0].child_counts.item(place[1]):",
        "if place is None:",
        (DISK_EVICTION,),
    ),
    Mutant(
        "a block is written although its parent was skipped",
        "umbp/backends/cache/disk/backlog.py",
        "chain.parent in self._lost",
        "False",
        (DISK_EVICTION,),
    ),
    Mutant(
        "every read error counts as damage",
        "umbp/backends/cache/disk/store.py",
        "if last.segment.data_bytes() < behind:",
        "if True:",
        ("tests/unit/backends/cache/disk/test_disk_errors.py",),
    ),
    Mutant(
        "the files of a volume that is away count as missing",
        "umbp/backends/cache/disk/segments.py",
        "if path.name in os.listdir(path.parent):",
        "if False:",
        ("tests/property/test_disk_errnos.py",),
    ),
    Mutant(
        "a fast rank writes what a slow rank never will",
        "umbp/backends/cache/disk/ranks.py",
        "return bool(behind)",
        "return False",
        (DISK_OVERLOAD,),
    ),
    Mutant(
        "a worker on another host obeys its own epoch file",
        "umbp/connector/worker/epochs.py",
        "self.follows_shared = shared.current() == epoch",
        "pass",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "a change of the model empties the disks of hosts",
        "umbp/connector/worker/epochs.py",
        " and not metadata.model_version:",
        ":",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "idle hosts do not hear of a reset",
        "umbp/connector/connector.py",
        "return self._empties_disk or ",
        "return ",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "a scheduler that returns to its host undoes a reset",
        "umbp/backends/cache/disk/epochs.py",
        "self._store.drop_older(time_ns, epoch)",
        "pass",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "a volume that is away empties the disks of other hosts",
        "umbp/backends/cache/disk/epochs.py",
        " or epoch in map(stand_in, current)",
        "",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "spare copies push out what a host's pools serve",
        "umbp/backends/cache/disk/epochs.py",
        "self._store.evict_first(repeats)",
        "pass",
        (DISK_SHARES,),
    ),
    Mutant(
        "a host's shared pool fills one folder",
        "umbp/backends/cache/disk/store.py",
        "sizes.index(min(sizes))",
        "0",
        (DISK_SHARES,),
    ),
    Mutant(
        "each host writes other prompts",
        "umbp/backends/cache/disk/writer.py",
        "share.needs_lots",
        "False",
        (DISK_OVERLOAD,),
    ),
    Mutant(
        "a rank whose writes fail stops its host",
        "umbp/backends/cache/disk/writer.py",
        "self.ranks.step_aside()",
        "pass",
        (DISK_OVERLOAD,),
    ),
    Mutant(
        "each rank of a pool reads the same object",
        "umbp/backends/cache/disk/tier.py",
        "self._being_read.isdisjoint(keys)",
        "True",
        ("tests/unit/backends/cache/disk/test_disk_reads.py",),
    ),
    Mutant(
        "the disk is read for a request that was aborted",
        "umbp/backends/cache/prefetch.py",
        "if self._loads or not self._waits(request):",
        "if self._loads:",
        ("tests/unit/backends/cache/disk/test_disk_reads.py",),
    ),
    Mutant(
        "a prompt evicts its own beginning",
        "umbp/backends/cache/manager.py",
        "if slot in ancestors:",
        "if False:",
        ("tests/unit/backends/cache/test_whole_prefixes.py",),
    ),
    Mutant(
        "a rank keeps something of every pin",
        "umbp/backends/host/upkeep.py",
        "self._forget_done()\n            self._backlog.append",
        "self._backlog.append",
        ("tests/unit/backends/host/test_upkeep.py",),
    ),
    Mutant(
        "a reset is reported before it is on disk",
        "umbp/backends/shared_epoch.py",
        "            os.fsync(descriptor)\n",
        "",
        (EPOCH,),
    ),
    Mutant(
        "an object gets a slab that ends before it does",
        "umbp/backends/cache/slabs.py",
        "slab.size_bytes - stride + 1, stride)",
        "slab.size_bytes, stride)",
        (MANAGER,),
    ),
    Mutant(
        "a slab changes its class while it holds an object",
        "umbp/backends/cache/slabs.py",
        "        if not slab.used_count:\n",
        "        if slab.used_count <= 1:\n",
        (MANAGER,),
    ),
    Mutant(
        "a run of objects crosses two registered pieces",
        "umbp/backends/cache/slabs.py",
        "piece + step - 1 if",
        "piece + step if",
        (MANAGER,),
    ),
    Mutant(
        "a second store of a key replaces the first",
        "umbp/backends/cache/index.py",
        "            if shards[hash(key) % count].setdefault(",
        "            shards[hash(key) % count].pop(key, None)\n"
        "            if shards[hash(key) % count].setdefault(",
        (MANAGER,),
    ),
    Mutant(
        "an evicted key still names its slot",
        "umbp/backends/cache/index.py",
        "            del shards[hash(key) % count][key]\n",
        "",
        (MANAGER,),
    ),
    Mutant(
        "a pinned object is evicted",
        "umbp/backends/cache/manager.py",
        "            elif not pin_counts[slot]:\n",
        "            elif True:\n",
        (MANAGER,),
    ),
    Mutant(
        "no slab moves when the mix of sizes changes",
        "umbp/backends/cache/manager.py",
        "if not any(self._pin_counts[slots.start : slots.stop])",
        "if False",
        (MANAGER,),
    ),
    Mutant(
        "a reset frees an object during its load",
        "umbp/backends/cache/manager.py",
        "            if not self._pin_counts[slot]:\n",
        "            if True:\n",
        (MANAGER,),
    ),
    Mutant(
        "a store that failed is published",
        "umbp/backends/cache/manager.py",
        "if is_written:\n                self._index.add",
        "if True:\n                self._index.add",
        (MANAGER,),
    ),
    Mutant(
        "LRU lets a block outlive its parent",
        "umbp/backends/cache/policies/lru.py",
        "parent if has_parent else self._root",
        "self._root",
        (MANAGER,),
    ),
    Mutant(
        "LRU evicts the beginning of a prompt first",
        "umbp/backends/cache/policies/lru.py",
        "            anchor = slot\n",
        "",
        (MANAGER,),
    ),
    Mutant(
        "a refill stores a block that vLLM has reused",
        "umbp/connector/groups.py",
        "if block.block_hash == key:",
        "if block.block_hash is not None:",
        (PREFIXES,),
    ),
    Mutant(
        "a long load overwrites blocks that are not stored",
        "umbp/connector/scheduler/lazy.py",
        "return 0 if is_stored else depth",
        "return 0",
        (PREFIXES,),
    ),
    Mutant(
        "spare blocks are never stored again",
        "umbp/connector/scheduler/prefixes.py",
        "        self._lazy.note(parts)\n",
        "",
        (PREFIXES,),
    ),
    Mutant(
        "a pool is exclusive before vLLM has evicted a block",
        "umbp/connector/scheduler/exclusive.py",
        "        return self._has_evicted\n",
        "        return True\n",
        (PREFIXES,),
    ),
    Mutant(
        "a shared block takes the priority of its latest prompt",
        "umbp/backends/cache/policies/priority.py",
        "np.fmax(self._earned[nodes], priority)",
        "priority",
        (PRIORITY,),
    ),
    Mutant(
        "the default policy evicts the beginning of a prompt first",
        "umbp/backends/cache/policies/priority.py",
        "dtype=np.int64)[::-1]",
        "dtype=np.int64)",
        (PRIORITY,),
    ),
    Mutant(
        "a repeated key is linked twice",
        "umbp/backends/cache/policies/linked.py",
        "        return kept\n",
        "        return nodes\n",
        (PRIORITY,),
    ),
    Mutant(
        "a later server answers the clients of an earlier one",
        "umbp/backends/cache/server.py",
        "call.generation == self._generation and ",
        "",
        (CLIENT,),
    ),
    Mutant(
        "a node may lack the connector",
        "umbp/connector/ranks.py",
        "if _shape(own) != _shape(first):",
        "if own and first and _shape(own) != _shape(first):",
        ("tests/cases/test_ranks_options.py",),
    ),
    Mutant(
        "a rank goes on although another one has failed",
        "umbp/connector/vllm_compat/running.py",
        "if isinstance(one, _Failure):",
        "if False:",
        ("tests/unit/connector/test_exchanges.py",),
    ),
    Mutant(
        "running requests get no room while one waits",
        "umbp/connector/vllm_compat/scheduler.py",
        'is_running = request.status.name == "RUNNING"',
        "is_running = False",
        ("tests/cases/test_overload.py",),
    ),
    Mutant(
        "umbp alone makes vLLM accept embeddings",
        "umbp/connector/vllm_compat/embeddings.py",
        "resolve(_with(self, kv_transfer_config=None))",
        "resolve(self)",
        ("tests/cases/test_embeddings.py",),
    ),
    Mutant(
        "the scheduler names the KV from its own copy of the configuration",
        "umbp/connector/connector.py",
        "return handshake.accept(config, answers)",
        "return handshake.accept(config, answers)[0], self._name_engine()[1]",
        ("tests/cases/test_handshake.py",),
    ),
    Mutant(
        "ranks with different KV heads share an object",
        "umbp/connector/topology.py",
        "group.copies, rank // group.copies)",
        "group.copies)",
        ("tests/unit/connector/test_shards.py",),
    ),
    Mutant(
        "ranks on different hosts share a pool",
        "umbp/connector/topology.py",
        "(one.host, rank - rank %",
        "(0, rank - rank %",
        ("tests/unit/connector/test_shards.py",),
    ),
    Mutant(
        "a stage looks up a group in which it has no layers",
        "umbp/connector/topology.py",
        "if self.shard(group_index, rank) is None:",
        "if False:",
        ("tests/unit/connector/test_shards.py",),
    ),
    Mutant(
        "all ranks use the shard of rank 0",
        "umbp/connector/topology.py",
        "return rank if row is None else row[rank]",
        "return 0",
        ("tests/unit/connector/test_topology.py",),
    ),
    Mutant(
        "a shared pool looks up only the shard of rank 0",
        "umbp/connector/topology.py",
        "present[place] = present[place] and is_there and max(present[place], is_there)",
        "pass",
        ("tests/unit/connector/test_topology.py",),
    ),
    Mutant(
        "a restore onto the GPU's attention blocks leaves the state unloaded",
        "umbp/connector/hits.py",
        "            if wanted:\n                block_ids",
        "            if wanted and not (self.kept and group.is_state):\n                block_ids",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a window is loaded only beyond the GPU's attention blocks",
        "umbp/connector/hits.py",
        "if self.kept else begin_tokens",
        "if self.kept and group.window_tokens is None else begin_tokens",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a request shares the GPU's block in which its hit ends",
        "umbp/connector/scheduler/reuse.py",
        "[: hit.end_tokens // group.block_tokens]",
        "[: -(-hit.end_tokens // group.block_tokens)]",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a hit counts on a block that the GPU has lost since the lookup",
        "umbp/connector/scheduler/questions.py",
        "if reuse.is_outdated(context, local_tokens):",
        "if False:",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a hit ends inside a block that only the GPU has",
        "umbp/connector/groups.py",
        "            if not cut:\n",
        "            if True:\n",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a restore uses attention blocks from before a reset",
        "umbp/connector/scheduler/reuse.py",
        "if self._core.local_cache_is_stale:",
        "if False:",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a restore uses attention blocks of a step that never ran",
        "umbp/connector/vllm_compat/local_hits.py",
        "            if first < end:\n",
        "            if False:\n",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "an earlier connector gets the hit of full attention alone",
        "umbp/connector/vllm_compat/local_hits.py",
        "first is connector and has_groups",
        "has_groups",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "attention blocks that only the GPU has are never stored again",
        "umbp/connector/scheduler/prefixes.py",
        "context.planned_tokens if has_more else context.local_tokens",
        "context.local_tokens",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "sizing leaves an answer out of the next turn",
        "umbp/sizing/turns.py",
        "before.input_length + (before.output_length or 0)",
        "before.input_length",
        ("tests/unit/sizing/test_checks.py",),
    ),
    Mutant(
        "another connector's size for each rank counts for the engine",
        "umbp/connector/foreign/translation.py",
        "each * rank_count",
        "each",
        ("tests/unit/connector/test_foreign_options.py",),
    ),
    Mutant(
        "a lookup sends a group's hashes as a slice that has others",
        "umbp/backends/lookup/hash_list.py",
        "if listed[start:stop:step] == hashes else None",
        "if True else None",
        ("tests/unit/backends/lookup/test_long_lookups.py",),
    ),
    Mutant(
        "a step waits for the extra time of a long lookup",
        "umbp/connector/scheduler/hit_finder.py",
        "left_s - context.lookup_extra_s",
        "left_s",
        ("tests/unit/connector/test_long_lookup_time.py",),
    ),
    Mutant(
        "a failed load that vLLM has passed over keeps its reserve",
        "umbp/fsm/waits.py",
        " - facts.lapsed_blocks",
        "",
        ("tests/cases/test_places.py",),
    ),
    Mutant(
        "a request needs room for blocks that others hold",
        "umbp/connector/scheduler/facts.py",
        " - _in_use(pool, group, hashes)",
        "",
        ("tests/cases/test_places.py",),
    ),
    Mutant(
        "loads do not count against the places of the batch",
        "umbp/fsm/waits.py",
        "batch.loading >= batch.free_places + lead or ",
        "",
        ("tests/cases/test_places.py",),
    ),
    Mutant(
        "loads do not count against the slots for adapters",
        "umbp/connector/scheduler/places.py",
        "lacks_slot = len(loras) >= slots and",
        "lacks_slot = False and",
        ("tests/cases/test_places.py",),
    ),
    Mutant(
        "a request is looked up before its hashes contain its adapter",
        "umbp/fsm/queue_pass.py",
        "if wait is not None:",
        "if False:",
        ("tests/unit/fsm/test_queue_pass.py",),
    ),
    Mutant(
        "an offer stands although a fact may matter",
        "umbp/fsm/queue_pass.py",
        "            or self._may_matter(request) != _NOTHING\n",
        "",
        ("tests/unit/fsm/test_queue_pass.py",),
    ),
    Mutant(
        "answers expire unread",
        "umbp/connector/scheduler/driver.py",
        "if self.core.deadlines.may_be_due(now_s):",
        "if False:",
        ("tests/cases/test_slow_answers.py",),
    ),
    Mutant(
        "later requests pass one that is looked up again",
        "umbp/fsm/waits.py",
        "request.is_asked_again and",
        "False and",
        ("tests/cases/test_slow_answers.py",),
    ),
    Mutant(
        "loads run one at a time",
        "umbp/fsm/waits.py",
        "batch.loading >= batch.free_places + lead",
        "batch.loading >= 1",
        ("tests/property/test_no_harm.py",),
    ),
    Mutant(
        "the check takes restored answers for hits",
        "umbp/check/engine.py",
        "return has_hit and counts.restored <= _allowed_tokens(counts, prompts)",
        "return True",
        ("tests/unit/check/test_check_command.py",),
    ),
    Mutant(
        "the check counts the restores of other clients",
        "umbp/check/verdict.py",
        "counts.restored - counts.foreign + min",
        "counts.restored + min",
        ("tests/unit/check/test_check_command.py",),
    ),
    Mutant(
        "the check prints the API key",
        "umbp/check/run.py",
        '.replace(key, "***")',
        "",
        ("tests/unit/check/test_check_command.py",),
    ),
)
