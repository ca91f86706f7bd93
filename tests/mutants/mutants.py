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
INTERRUPTS: Final = "tests/cases/test_interrupts.py"
SECOND: Final = "tests/property/test_second_connector.py"
SLOW_STEPS: Final = "tests/cases/test_slow_steps.py"
SLOW_DISK: Final = "tests/cases/test_slow_disk.py"
OVERLOAD: Final = "tests/cases/test_overload.py"
QUEUE_ORDER: Final = "tests/cases/test_queue_order.py"
HOLD_ORDER: Final = "tests/cases/test_hold_order.py"
HOLD_QUEUE: Final = "tests/unit/retention/test_hold_queue.py"
LOST: Final = "tests/cases/test_lost_prefix.py"
FILLS: Final = "tests/unit/connector/test_load_fills.py"
GPU_BLOCKS: Final = "tests/cases/test_gpu_blocks.py"
UNFILLED: Final = "tests/cases/test_unfilled_blocks.py"
STREAMING: Final = "tests/cases/test_streaming_input.py"
PROMISES: Final = "tests/cases/test_promises.py"
FINDINGS: Final = "tests/property/test_soak_findings.py"
NO_HARM: Final = "tests/property/test_no_harm.py"
GENERATOR: Final = "tests/soak/test_generator.py"
LAST_STORES: Final = "tests/e2e/test_last_stores.py"
RESETS: Final = "tests/cases/test_busy_resets.py"
SCHEDULER: Final = "tests/property/test_scheduler_machine.py"
LAZY: Final = "tests/unit/connector/test_lazy.py"
WORKER: Final = "tests/property/test_exhaustive_worker.py"
DISK: Final = "tests/unit/backends/cache/disk/test_disk_faults.py"
DISK_EVICTION: Final = "tests/unit/backends/cache/disk/test_disk_eviction.py"
DISK_EPOCHS: Final = "tests/cases/test_disk_epochs.py"
DISK_DEPTH: Final = "tests/unit/backends/cache/disk/test_disk_depth.py"
DISK_OVERLOAD: Final = "tests/unit/backends/cache/disk/test_disk_overload.py"
DISK_SHARES: Final = "tests/unit/backends/cache/disk/test_disk_shares.py"
SEGMENTS: Final = "tests/unit/backends/cache/disk/test_segment_store.py"
MANAGER: Final = "tests/unit/backends/cache/test_manager.py"
BULK_WORK: Final = "tests/unit/backends/cache/test_bulk_work.py"
PREFIXES: Final = "tests/cases/test_prefixes.py"
PROGRAM_CALLS: Final = "tests/cases/test_program_calls.py"
CHECKPOINTS: Final = "tests/cases/test_window_checkpoints.py"
REUSABLE: Final = "tests/cases/test_reusable_kv.py"
ROUTERS: Final = "tests/cases/test_routers.py"
PRIORITY: Final = "tests/property/test_priority_policy.py"
CLIENT: Final = "tests/unit/backends/cache/test_client.py"
EPOCH: Final = "tests/unit/backends/test_shared_epoch.py"
EPOCH_WATCH: Final = "tests/cases/test_epoch_watch.py"
ADAPTER_CHANGES: Final = "tests/cases/test_adapter_changes.py"
OVERLAP: Final = "tests/property/test_overlap.py"
CHOICES: Final = "tests/cases/test_overlap_choices.py"
HEAD_START: Final = "tests/cases/test_head_start.py"
ARRIVALS: Final = "tests/unit/connector/test_worker_arrivals.py"
LAYER_COPIES: Final = "tests/unit/backends/copying/test_device_layers.py"
DEVICE_COPIES: Final = "tests/unit/backends/copying/test_device_streams.py"
REFUSED_LOCKS: Final = "tests/unit/backends/host/test_refused_locks.py"
REJOIN: Final = "tests/unit/backends/sharing/test_paced_rejoin.py"
PREFAULT: Final = "tests/unit/backends/host/test_prefault.py"
WORKER_STREAMS: Final = "tests/unit/connector/test_worker_streams.py"
DETOUR: Final = "tests/unit/backends/mori/test_detour.py"
CHECKED: Final = "tests/unit/backends/mori/test_checked_transfers.py"
SHARED_ENGINES: Final = "tests/unit/backends/sharing/test_shared_engines.py"
SHARED_FAULTS: Final = "tests/unit/backends/sharing/test_shared_faults.py"
STORE: Final = "tests/unit/backends/cache/store/test_store_pool.py"
STORE_RESETS: Final = "tests/unit/backends/cache/store/test_store_resets.py"
NEW_REPLICAS: Final = "tests/cases/test_new_replicas.py"
FOREIGN: Final = "tests/cases/test_foreign_scheduler.py"
WATCH_MACHINE: Final = "tests/property/test_watch_machine.py"
STREAMS: Final = "tests/unit/backends/copying/test_streams.py"
BOUNCED: Final = "tests/unit/backends/mori/test_bounced_transfers.py"


@attrs.frozen
class Mutant:
    """An edit that introduces a bug.

    Attributes:
        name: The bug in a few words.
        before: Text that occurs exactly once in umbp, the simulator and the soak together.
        after: The text that replaces it.
        tests: Test files, or single tests. At least one of their tests must fail. Name single
            tests of a slow file, or ``make prove`` runs all those before them.
    """

    name: str
    before: str
    after: str
    tests: tuple[str, ...]


def _pasted(name: str) -> tuple[str]:
    """A pasted scenario can lose its meaning unnoticed, so each must catch a mutant alone."""
    return (f"{FINDINGS}::test_{name}",)


MUTANTS: Final = (
    Mutant(
        "outputs are stored although they never come back",
        "request.max_tokens if is_kept else",
        "request.max_tokens if True else",
        ("tests/cases/test_decode_kv.py",),
    ),
    Mutant(
        "an output that does not pay keeps the priority of its prompt",
        "Refresh.of_blocks(PrefixUse.SPARE, hashes, indexes)",
        "Refresh.of_blocks(PrefixUse.SPARE, hashes, [])",
        ("tests/cases/test_decode_kv.py",),
    ),
    Mutant(
        "a kind of group that frees blocks counts as plain full attention",
        "keeps_all_blocks=names <= _PLAIN_FULL",
        "keeps_all_blocks=not (is_state or is_capped)",
        ("tests/unit/connector/test_group_kinds.py",),
    ),
    Mutant(
        "a kind of group with chunks needs all blocks",
        "is_capped = cap is not None",
        "is_capped = False",
        ("tests/unit/connector/test_group_kinds.py",),
    ),
    Mutant(
        "a kind of group that umbp does not know gets no warning",
        "    _warn_of_unknown_kinds(groups)\n",
        "",
        ("tests/unit/connector/test_group_kinds.py",),
    ),
    Mutant(
        "a restore ends where vLLM finds no next chunk",
        "hashed -= hashed % size",
        "pass",
        _pasted("no_restore_ends_where_vllm_finds_no_next_chunk"),
    ),
    Mutant(
        "a restore ends earlier in the block in which vLLM finds no next chunk",
        "hashed -= hashed % size",
        "hashed -= min(hashed % size, self.hash_tokens); break",
        _pasted("no_restore_ends_earlier_in_that_block_either"),
    ),
    Mutant(
        "a request waits again and again for a store that cannot begin",
        "has_room and not self._waited_in_vain and",
        "has_room and",
        _pasted("a_request_waits_only_once_for_a_store_whose_room_others_take"),
    ),
    Mutant(
        "a hybrid's load that just fits overwrites blocks that are not stored",
        "if least > free or",
        "if loaded > free or",
        (f"{LAZY}::test_a_load_that_just_fits_waits_for_the_blocks_that_it_overwrites",),
    ),
    Mutant(
        "lost prefix: the wait has no deadline",
        "facts.asked_s >= request.standing.until_s or facts.is_idle",
        "facts.asked_s == float('inf') or facts.is_idle",
        ("tests/unit/fsm/test_giving_way.py",),
    ),
    Mutant(
        "lost prefix: a less urgent request passes",
        "if request.priority > self._priority or len(",
        "if len(",
        (LOST,),
    ),
    Mutant(
        "lost prefix: a new prompt passes",
        "if lost_tokens or is_behind_aside:",
        "if lost_tokens:",
        (LOST,),
    ),
    Mutant(
        "lost prefix: it gives way to a request that has just arrived",
        "request.generation < one.generation <= facts.left_generation",
        "request.generation < one.generation",
        (LOST,),
    ),
    Mutant(
        "lost prefix: it gives way although no hit saves time",
        "and (is_paid or one.standing.saved_s)",
        "",
        (LOST,),
    ),
    Mutant(
        "lost prefix: it gives way to a request that the engine never gets to",
        "self._was_in_vain = self._priority < math.inf and not self._reached",
        "pass",
        (LOST,),
    ),
    Mutant(
        "lost prefix: its own prefill uses up what hits have saved",
        "core.savings.pause(core.now_s)",
        "pass",
        ("tests/unit/fsm/test_giving_way.py",),
    ),
    Mutant(
        "lost prefix: a retry begins a new wait",
        "if (name, tokens) in self._known_s:",
        "if False:",
        (LOST,),
    ),
    Mutant(
        "lost prefix: vLLM counts it as deferred",
        "scheduler.deferred_waiting -= deferred",
        "pass",
        (LOST,),
    ),
    Mutant(
        "lost prefix: each step searches the system prompt",
        "self._searched_tokens += self._local_tokens",
        "pass",
        (LOST,),
    ),
    Mutant(
        "lost prefix: it loads a hit that has had no hold",
        "request.answered_s = -math.inf",
        "pass",
        (LOST,),
    ),
    Mutant(
        "a monitor takes all holds",
        "passed[: int(len(passed) * self._needed_share(passed, since))]",
        "passed",
        (f"{HOLD_ORDER}::test_a_monitor_leaves_a_queue_its_holds",),
    ),
    Mutant(
        "new requests take the blocks for which a running one waits",
        "self.core.queue.await_pins()",
        "pass",
        _pasted("no_request_takes_the_blocks_for_which_a_running_one_waits"),
    ),
    Mutant(
        "a running request that waits for blocks leaves the queue open",
        "self.scheduler_side.waits_for_blocks()",
        "self.scheduler_side.may_free_blocks_soon()",
        ("tests/cases/test_theme_01_preemption.py",),
    ),
    Mutant(
        "the threads of a rank stay on GPU 0",
        "        if index:",
        "        if False:",
        (
            "tests/unit/test_threads.py::test_a_rank_on_gpu_1_never_uses_gpu_0_and_a_scheduler_uses_none",
        ),
    ),
    Mutant(
        "soak: vLLM stops at a second load that it refuses",
        "if hit and request.is_parked and request.wait is _ROOM:",
        "if False:",
        (f"{SECOND}::test_a_second_load_that_waits_for_a_long_prefill_lets_a_short_request_pass",),
    ),
    Mutant(
        "soak: a restore takes the blocks that another connector's load needs to start",
        "if core.parked_loads or (hit and not facts.is_synchronous):",
        "if core.parked_loads:",
        (
            f"{SECOND}::test_a_restore_leaves_the_blocks_that_another_connectors_load_needs_to_start",
        ),
    ),
    Mutant(
        "soak: a request waits for a window that it does not read",
        "and _reads_enough(rules, load, context.hit_end_tokens)",
        "",
        (f"{PROMISES}::test_with_only_windows_a_request_waits_only_for_a_load_that_it_will_read",),
    ),
    Mutant(
        "soak: an idle engine is blamed on a load without blocks",
        "not _loads_have_blocks(engine)",
        "not side.core.parked_loads",
        (
            f"{PROMISES}::test_a_failed_load_without_blocks_lets_no_request_pass_one_that_waits_for_stores",
        ),
    ),
    Mutant(
        "soak: vLLM alone keeps a patch of umbp",
        "delattr(owner, name)\n    twins",
        "pass\n    twins",
        (f"{GENERATOR}::test_a_patch_that_umbp_leaves_behind_is_a_finding",),
    ),
    Mutant(
        "soak: umbp's refusal of another connector's load counts as vLLM's",
        "type(cache).allocate_slots(cache, request, *args, **kwargs)",
        "None",
        (f"{GENERATOR}::test_a_patch_that_umbp_leaves_behind_is_a_finding",),
    ),
    Mutant(
        "soak: a new prompt takes the sequence slot that a load waits for",
        "may_pass=False,\n        yields_if_slow=True",
        "may_pass=True,\n        yields_if_slow=True",
        (f"{NO_HARM}::test_restores_do_no_harm_in_a_hard_case",),
    ),
    Mutant(
        "soak: a short prompt takes the blocks that a request waits for",
        "may_pass=False,\n        needs=(Fact.BLOCKS, Fact.BATCH)",
        "may_pass=True,\n        needs=(Fact.BLOCKS, Fact.BATCH)",
        (f"{NO_HARM}::test_restores_do_no_harm_in_a_hard_case",),
    ),
    Mutant(
        "soak: the wait for a store has no time limit",
        'limit="store_wait_s",\n        is_optional=True,',
        'limit="store_wait_s",',
        (f"{PROMISES}::test_slow_deferred_stores_delay_a_request_only_as_long_as_promised",),
    ),
    Mutant(
        "soak: each request waits for stores that hang",
        " and core.store_waits < STORE_WAITS_MAX",
        "",
        (f"{PROMISES}::test_slow_deferred_stores_delay_a_request_only_as_long_as_promised",),
    ),
    Mutant(
        "soak: a request waits for a store that no one begins",
        "give(self._lazy.due(core.reserved_blocks))",
        "pass",
        (f"{PROMISES}::test_slow_deferred_stores_delay_a_request_only_as_long_as_promised",),
    ),
    Mutant(
        "soak: no hit waits for the step that fills its last block",
        "if reads_early and not installed_has(0, 36):",
        "if False:",
        _pasted("no_block_is_copied_before_it_is_filled"),
    ),
    Mutant(
        "soak: each simulated stage with real pools has a manifest of its own",
        "vllm_config, self._site.world.model.kv_cache_config)",
        "vllm_config, _)",
        _pasted("real_pools_serve_a_pipeline"),
    ),
    Mutant(
        "soak: a preemption evicts no block",
        'enter(intercept(manager, "free", self._free))',
        "pass",
        _pasted("no_block_is_read_whose_request_was_preempted_as_it_was_planned"),
    ),
    Mutant(
        "soak: a request that computes a chunk again has got further",
        "vain_steps *= not any(tokens)",
        "vain_steps *= not tokens\n            if not vain_steps:\n                break",
        _pasted("a_request_that_preempts_itself_for_ever_in_vllm_alone_is_no_finding"),
    ),
    Mutant(
        "soak: the limit on pins may be below a block of every group",
        "max(least_store_blocks, pinned_share)",
        "max(1, pinned_share)",
        _pasted("a_long_block_is_stored_however_low_the_limit_on_pins"),
    ),
    Mutant(
        "soak: all states of a step share one store",
        "for end in sorted({boundary for _, _, boundary in offers if begin <= boundary <= last}):\n"
        "            wanted = [offer for offer in offers if offer[2] == end]",
        "for end in sorted({one[2] for one in offers if begin <= one[2] <= last})[-1:]:\n"
        "            wanted = [offer for offer in offers if begin <= offer[2] <= end]",
        _pasted("two_states_of_one_step_are_stored_although_they_exceed_the_limit_on_pins"),
    ),
    Mutant(
        "soak: tokens without blocks use up the limit on pins",
        "return parts if parts or not self._full else None",
        "return parts or None",
        _pasted("a_window_of_another_connector_is_stored_behind_many_tokens_without_blocks"),
    ),
    Mutant(
        "soak: the end of an id takes the states of its next request",
        "gone.difference_update(output.num_scheduled_tokens)",
        "pass",
        _pasted("a_state_is_stored_in_the_step_that_reports_the_end_of_a_request_with_the_same_id"),
    ),
    Mutant(
        "soak: umbp is blamed for another connector's load that lacks room",
        "waits.add(Wait.ROOM)",
        "pass",
        _pasted("loads_of_another_connector_that_block_each_other_are_no_finding"),
    ),
    Mutant(
        "the first of two reports frees an aborted request",
        "reported_twice.add(request.request_id)",
        "pass",
        ("tests/cases/test_other_connectors.py",),
    ),
    Mutant(
        "a miss fails its request beside another connector",
        "engine_config(vllm_config).kv_transfer_config.kv_load_failure_policy =",
        "vllm_config.kv_transfer_config.kv_load_failure_policy =",
        ("tests/cases/test_other_connectors.py",),
    ),
    Mutant(
        "another connector sees the KV of a failed load",
        "if has_other_connector(vllm_config):",
        "if False:",
        ("tests/cases/test_other_connectors.py",),
    ),
    Mutant(
        "a client's text acts on the log",
        "record.args = text, ()",
        "record.args = line, ()",
        ("tests/unit/test_text.py",),
    ),
    Mutant(
        "a client's text acts on a table",
        "return Text(as_text(text))",
        "return Text(text)",
        ("tests/unit/test_text.py",),
    ),
    Mutant(
        "a producer restores nothing",
        "    if options.enable_lookup:",
        "    if options.enable_lookup and transfer.is_kv_consumer:",
        ("tests/cases/test_other_connectors.py::test_a_producer_restores",),
    ),
    Mutant(
        "soak: a hit is promised up to a limit inside an attention block",
        "limit -= limit % max(cut, default=1)",
        "pass",
        _pasted("a_limit_on_stores_ends_at_a_whole_attention_block"),
    ),
    Mutant(
        "a limited hit on the GPU takes the request for shorter than it is",
        'if hasattr(request, "prefix_cache_hit_limit"):',
        "if False:",
        _pasted("a_hit_before_a_pruned_video_needs_no_window_of_the_drafter"),
    ),
    Mutant(
        "soak: an engine that only stores is expected to restore",
        " == 100 and options.enable_lookup",
        " == 100",
        _pasted("a_hybrid_that_only_stores_may_compute_its_system_prompt_twice"),
    ),
    Mutant(
        "soak: an evicted hit counts as nothing to load",
        "and not _has_evicted_hit(engine, one)",
        "",
        _pasted("a_request_whose_hit_is_evicted_while_it_waits_still_has_something_to_load"),
    ),
    Mutant(
        "soak: a block that has moved counts as kept",
        "usable = [old for old, _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs)]",
        "has = self._cached_blocks(one.source).__contains__\n"
        "        usable = itertools.takewhile(has, cached[: end // self._block_tokens])",
        _pasted("a_block_that_the_same_step_evicts_and_fills_again_does_not_count_as_kept"),
    ),
    Mutant(
        "soak: a block before the window counts as loaded",
        "ours not in (theirs, NULL_BLOCK)",
        "ours != theirs",
        _pasted("a_cached_block_before_the_window_does_not_count_as_loaded_again"),
    ),
    Mutant(
        "soak: an uncached request that waits for a store is expected to yield",
        "(Wait.RESERVED, Wait.STORE, Wait.ADAPTER)",
        "(Wait.RESERVED, Wait.ADAPTER)",
        _pasted("no_request_passes_an_uncached_one_that_waits_for_a_store"),
    ),
    Mutant(
        "soak: vLLM alone takes a preempted request for a new one",
        "twin.num_preemptions = source.num_preemptions",
        "pass",
        _pasted("vllm_alone_takes_over_a_preempted_request_with_a_part_of_its_answer"),
    ),
    Mutant(
        "soak: a load behind a failed one caches its blocks again",
        "taken |= own",
        "pass",
        _pasted("a_load_may_begin_behind_the_blocks_of_a_load_that_then_fails"),
    ),
    Mutant(
        "soak: a sequence slot counts as idle although the step is full",
        "if used_tokens >= options.step_tokens:",
        "if False:",
        _pasted("a_sequence_slot_is_not_idle_for_a_request_that_the_step_has_no_tokens_for"),
    ),
    Mutant(
        "promise 1: no adapter is ever closed",
        "self.closed = taken - owners",
        "self.closed = frozenset()",
        (PROMISES,),
    ),
    Mutant(
        "promise 1: a closed adapter keeps its slot by running",
        "running - self.closed, queue",
        "running, queue",
        (PROMISES,),
    ),
    Mutant(
        "promise 1: a loaded request is owed no slot",
        "chain(loaded, running",
        "chain(running",
        (
            f"{PROMISES}::test_a_loaded_request_gets_back_the_slot_that_it_has_left_to_an_idle_engine",
        ),
    ),
    Mutant(
        "promise 1: loads begin for a slot that is only lent",
        "self.closed | {adapter}",
        "self.closed",
        (PROMISES,),
    ),
    Mutant(
        "promise 1: a load gives up its sequence slot with its LoRA slot",
        "own + [one for one in others if",
        "[one for one in loading if",
        _pasted("a_load_keeps_its_sequence_slot_while_its_lora_slot_is_lent"),
    ),
    Mutant(
        "a postponed store takes a state that a request goes on from",
        " and not self._rules.is_working_state(group_index, block_id)",
        "",
        ("tests/cases/test_unfilled_blocks.py",),
    ),
    Mutant(
        "promise 3: a state of another connector is stored only if its request starts at once",
        "if unstored and had_kv:",
        "if False:",
        _pasted("a_state_of_another_connector_is_stored_after_a_wait_for_room"),
    ),
    Mutant(
        "promise 1: all adapters are closed for one slot",
        "self.closed = taken - owners",
        "self.closed = taken if taken - owners else frozenset()",
        (PROMISES,),
    ),
    Mutant(
        "promise 2: an idle engine stops at the first request",
        "request.is_parked or facts.is_idle)",
        "request.is_parked)",
        (f"{PROMISES}::test_a_new_prompt_starts_behind_any_number_of_slow_loads",),
    ),
    Mutant(
        "promise 2: a slow load keeps its LoRA slot from an idle engine",
        "(bool(hit) or not facts.is_idle)",
        "True",
        (PROMISES,),
    ),
    Mutant(
        "promise 2: urgent loads keep all sequence slots of an idle engine",
        " and not is_first",
        "",
        (f"{PROMISES}::test_a_new_prompt_starts_behind_any_number_of_slow_loads",),
    ),
    Mutant(
        "promise 2: no request passes the wait for a sequence slot",
        "        yields_if_slow=True,\n",
        "",
        (f"{PROMISES}::test_a_new_prompt_takes_a_free_sequence_slot_beside_a_request_that_runs",),
    ),
    Mutant(
        "promise 2: every load counts as slow",
        " and one.wait_deadline_s < heard_s",
        "",
        (PROMISES,),
    ),
    Mutant(
        "promise 2: an idle engine goes through its queue in every step",
        "            self._searched_s = now_s\n",
        "            pass\n",
        (f"{PROMISES}::test_an_idle_engine_does_not_go_through_its_queue_in_every_step",),
    ),
    Mutant(
        "promise 2: a load passes others in an idle engine",
        "if not facts.is_idle or inquiry.hit != 0:",
        "if not facts.is_idle:",
        (PROMISES,),
    ),
    Mutant(
        "promise 3: a store that waits has no pins",
        "(self.pinned_blocks if self.stores_keep_up else 0)",
        "0",
        (f"{PROMISES}::test_a_batch_with_one_token_outputs_is_stored_whole",),
    ),
    Mutant(
        "promise 3: stores that wait never give up their pins",
        "self._is_late, core.stores_keep_up = True, False",
        "pass",
        (f"{PROMISES}::test_stores_that_lag_do_not_slow_the_engine_down",),
    ),
    Mutant(
        "promise 3: running stores exceed the limit on pins",
        "waits = room < 0",
        "waits = False",
        (f"{PROMISES}::test_stores_that_lag_do_not_slow_the_engine_down",),
    ),
    Mutant(
        "promise 3: a shutdown leaves deferred stores out",
        "        stores.store_deferred()\n",
        "",
        (f"{LAST_STORES}::test_the_last_call_reaches_the_disk_also_if_its_stores_are_deferred",),
    ),
    Mutant(
        "a search of the GPU's blocks holds after they were evicted",
        "if now == found.keys:",
        "if True:",
        (
            f"{PROMISES}::test_a_hit_that_waits_for_room_is_searched_again_only_if_the_gpu_loses_a_block",
        ),
    ),
    Mutant(
        "the GPU's blocks are searched in every step",
        "if now == found.keys:",
        "if False:",
        (
            f"{PROMISES}::test_a_hit_that_waits_for_room_is_searched_again_only_if_the_gpu_loses_a_block",
        ),
    ),
    Mutant(
        "a wait for the reserve is confirmed in every step",
        "return request.wait is wait and now == then",
        "return False and now == then",
        (f"{PROMISES}::test_blocks_in_use_are_not_counted_in_each_step_of_a_wait_for_the_reserve",),
    ),
    Mutant(
        "a deferred store takes a free block that a step under way fills again",
        "self.oldest - 1 if frees_wait else self.number - 1",
        "self.oldest - 1",
        _pasted("a_deferred_store_takes_no_block_that_a_failed_step_has_filled_again"),
    ),
    Mutant(
        "a changed adapter leaves its blocks in vLLM's cache",
        "        self._scheduler.evict(hashes)\n",
        "",
        (ADAPTER_CHANGES,),
    ),
    Mutant(
        "a changed adapter's stores go on",
        "_stores_any(lease, hashes)",
        "False",
        (ADAPTER_CHANGES,),
    ),
    Mutant(
        "a changed adapter's requests keep their token",
        "drop_stale_output=True)\n            #",
        "drop_stale_output=False)\n            #",
        (ADAPTER_CHANGES,),
    ),
    Mutant(
        "a changed adapter's requests report their lost hits",
        "if request.prefill_stats is not None:",
        "if False:",
        (f"{ADAPTER_CHANGES}::test_a_batch_shares_its_prefix_after_an_update",),
    ),
    Mutant(
        "a changed adapter has the name of its files",
        "if loaded.is_present and not adapter.load_inplace:",
        "if False:",
        (
            f"{ADAPTER_CHANGES}::test_files_that_vllm_has_not_loaded_cost_no_hit_and_get_one_warning",
        ),
    ),
    Mutant(
        "a changed adapter restarts a request for ever",
        "naming.restart_count += 1",
        "pass",
        (f"{ADAPTER_CHANGES}::test_a_request_ends_although_its_adapter_changes_in_every_step",),
    ),
    Mutant(
        "a changed adapter's KV and embeddings stay good for other requests",
        "self._drops.update(",
        "print(",
        ("tests/unit/connector/identity/test_adapters.py",),
    ),
    Mutant(
        "a changed adapter keeps the lookup of its old name",
        "self._finder.find_again(inquiry)\n\n    def _open_loads",
        "pass\n\n    def _open_loads",
        (
            f"{ADAPTER_CHANGES}::test_a_request_that_waits_for_room_is_looked_up_again_under_its_new_name",
        ),
    ),
    Mutant(
        "new weights: a plain reset checks none",
        "listener.cache_was_reset()",
        "pass",
        ("tests/cases/test_weight_changes.py",),
    ),
    Mutant(
        "new weights: requests start before the check",
        "return self._step >= self._steps.oldest",
        "return False",
        ("tests/cases/test_weight_changes.py",),
    ),
    Mutant(
        "new weights: umbp still watches after a change",
        "        self._snapshots.forget()\n",
        "",
        (PROGRAM_CALLS,),
    ),
    Mutant(
        "a pause waits for a stalled transfer",
        "if any(lease.state is LeaseState.STALLED for lease in self.core.leases.values()):",
        "if False:",
        ("tests/cases/test_pauses.py",),
    ),
    Mutant(
        "a sleep drops the deferred stores of running requests",
        "yield from self._stores_of(in_use)",
        "pass",
        ("tests/cases/test_pauses.py",),
    ),
    Mutant(
        "the plugin patches a vLLM that umbp refuses",
        "if why_refused() is None:",
        "if True:",
        (
            "tests/unit/connector/test_unknown_release.py::test_umbp_patches_nothing_and_refuses_only_its_own_engines",
        ),
    ),
    Mutant(
        "a new request passes the read of the epoch",
        "self._reads.setdefault(read, set()).add(request_id)",
        "pass",
        (EPOCH_WATCH,),
    ),
    Mutant(
        "a disk hits without a read of the epoch",
        "present & ~from_disk for",
        "present for",
        (EPOCH_WATCH,),
    ),
    Mutant(
        "a reset frees the KV of a model that is exempt from it",
        "self._store.drop_epoch(epoch, self._served())",
        "self._store.drop_epoch(epoch)",
        (EPOCH_WATCH,),
    ),
    Mutant(
        "an adapter's report counts before its step",
        "if one.step <= step]",
        "if True]",
        ("tests/unit/connector/identity/test_adapters.py",),
    ),
    Mutant(
        "transfers run on plain threads",
        'Thread(self._work, f"{self._name}-{index}")',
        "threading.Thread(target=self._work, daemon=True)",
        ("tests/unit/test_threads.py",),
    ),
    Mutant(
        "a step that starts a request does not wait for open loads",
        "not (starts_requests or ",
        "not (False or ",
        (
            f"{ADMISSION}::test_the_rules_hold_in_every_state_and_the_search_takes_every_row_and_wait",
        ),
    ),
    Mutant(
        "blocks of a store are not pinned",
        "self._pins.pin(lease)\n                    lazy = ",
        "lazy = ",
        (f"{SCHEDULER}::test_a_scenario_drawn_from_one_seed",),
    ),
    Mutant(
        "requests that have loaded may take all blocks, so that none can start",
        "core.reserved_blocks - request.reserved_blocks",
        "0",
        (
            f"{ADMISSION}::test_the_rules_hold_in_every_state_and_the_search_takes_every_row_and_wait",
        ),
    ),
    Mutant(
        "later requests pass one that waits behind a failed load",
        ": facts.is_behind,",
        ": False,",
        (
            f"{ADMISSION}::test_the_rules_hold_in_every_state_and_the_search_takes_every_row_and_wait",
        ),
    ),
    Mutant(
        "later requests pass one that waits for a store",
        'are stored.",\n        may_pass=False',
        'are stored.",\n        may_pass=True',
        (ADMISSION,),
    ),
    Mutant(
        "later requests pass one that waits for reserved blocks",
        'for all.",\n        may_pass=False',
        'for all.",\n        may_pass=True',
        (
            f"{ADMISSION}::test_the_rules_hold_in_every_state_and_the_search_takes_every_row_and_wait",
        ),
    ),
    Mutant(
        "a slow lookup holds up the queue",
        'has answered.",\n        may_pass=True',
        'has answered.",\n        may_pass=False',
        (ADMISSION,),
    ),
    Mutant(
        "no request shares a load",
        "may_join and bool(facts.shared_job_id)",
        "False",
        (
            f"{ADMISSION}::test_the_rules_hold_in_every_state_and_the_search_takes_every_row_and_wait",
        ),
    ),
    Mutant(
        "a request that is set aside gets a new deadline",
        " or request in core.aside\n        if _LOSS",
        "\n        if _LOSS",
        (LOST,),
    ),
    Mutant(
        "a request loses its turn when its answer grows old",
        " and not keeps_turn",
        "",
        (
            f"{ADMISSION}::test_the_rules_hold_in_every_state_and_the_search_takes_every_row_and_wait",
        ),
    ),
    Mutant(
        "order: the window leaves the queue of loads unsorted",
        "self._sort(self._scheduler.async_kv_waiting)",
        "pass",
        (f"{QUEUE_ORDER}::test_the_window_admits_chats_first_under_a_limit_on_loads",),
    ),
    Mutant(
        "order: the older of two queues goes first despite the window",
        "self._sort(heads)",
        "pass",
        (f"{QUEUE_ORDER}::test_the_window_admits_chats_first_under_a_limit_on_loads",),
    ),
    Mutant(
        "order: an older prompt passes a preempted chat",
        "if plain.peek_request().num_preemptions:",
        "if False:",
        (f"{QUEUE_ORDER}::test_a_preempted_chat_stays_ahead_of_the_prompts_that_it_has_passed",),
    ),
    Mutant(
        "order: a lookup costs an urgent request its sequence slot",
        "urgent + passed,",
        "urgent,",
        (f"{QUEUE_ORDER}::test_a_lookup_does_not_cost_an_urgent_request_its_sequence_slot",),
    ),
    Mutant(
        "order: a lookup costs a chat of the window its sequence slot",
        "one.local_tokens > context.local_tokens",
        "False",
        (f"{QUEUE_ORDER}::test_a_lookup_does_not_cost_an_urgent_request_its_sequence_slot",),
    ),
    Mutant(
        "order: a lookup keeps a sequence slot from an equal request",
        "one.source.priority < context.source.priority",
        "True",
        (f"{QUEUE_ORDER}::test_a_request_that_is_as_urgent_passes_a_lookup",),
    ),
    Mutant(
        "order: later loads pass an urgent request that shares one",
        "len(loading) + passed,",
        "len(loading),",
        (f"{QUEUE_ORDER}::test_an_urgent_request_that_shares_a_load_is_not_passed_by_later_loads",),
    ),
    Mutant(
        "order: LoRA slots are owed by arrival despite the window",
        "contexts.sort(key=lambda one: -one.local_tokens)",
        "pass",
        (f"{QUEUE_ORDER}::test_no_lora_slot_is_owed_to_a_prompt_that_the_window_puts_last",),
    ),
    Mutant(
        "order: an urgent request waits for the reserve of a job",
        "return is_more_urgent and",
        "return False and",
        (f"{QUEUE_ORDER}::test_an_urgent_request_may_use_the_reserve_of_a_less_urgent_load",),
    ),
    Mutant(
        "order: an urgent load takes the reserve of a job",
        "if not counts_others and self._may",
        "if self._may",
        (f"{QUEUE_ORDER}::test_an_urgent_load_leaves_the_reserve_of_a_less_urgent_one",),
    ),
    Mutant(
        "order: a request that another connector may park takes a reserve",
        " and not batch.has_other_connector",
        "",
        (f"{QUEUE_ORDER}::test_a_second_connector_keeps_urgent_requests_from_the_reserve",),
    ),
    Mutant(
        "a request keeps its turn while it lacks a LoRA slot",
        " and wait is not _LORA_SLOT",
        "",
        _pasted("a_request_that_has_waited_for_room_holds_up_no_other_while_it_lacks_a_slot"),
    ),
    Mutant(
        "vLLM stops before the parked requests that would free the reserve",
        " or request.is_parked or facts",
        " or facts",
        (f"{SECOND}::test_a_failed_load_without_room_does_not_block_the_loaded_request_behind_it",),
    ),
    Mutant(
        "vLLM passes over any number of requests",
        " and facts.skipped < SKIPS_MAX",
        "",
        (OVERLOAD,),
    ),
    Mutant(
        "a running request is never refreshed",
        "self.moved_blocks >= record.due_blocks or now_s >= record.due_s",
        "False",
        (OVERLOAD,),
    ),
    Mutant(
        "a waiting request keeps a prompt that has lost its state",
        "left[row] >= 0 and not is_past_end",
        "left[row] >= 0",
        ("tests/unit/backends/cache/test_manager.py",),
    ),
    Mutant(
        "a round of renewals ends with the last of the queue",
        "record = self._round.pop()",
        "record = self._round.pop(0)",
        ("tests/unit/retention/test_renewals.py",),
    ),
    Mutant(
        "a request that has started is held again",
        "if record in self._round:",
        "if False:",
        ("tests/unit/retention/test_renewals.py",),
    ),
    Mutant(
        "stores lead to no renewal",
        "self._stored_blocks += block_count",
        "pass",
        (f"{OVERLOAD}::test_a_queue_keeps_hits_in_a_pool_without_holds",),
    ),
    Mutant(
        "slabs follow each swing of the mix of sizes",
        "if takes_turns else 0.0",
        "if False else 0.0",
        (MANAGER,),
    ),
    Mutant(
        "what jobs teach shortens the life of urgent prompts",
        "if record.is_urgent:\n            # However",
        "if False:\n            # However",
        (
            f"{HOLD_ORDER}::test_an_urgent_prompt_lasts_as_long_as_with_lru_whatever_the_others_teach",
        ),
    ),
    Mutant(
        "a backlog keeps its holds",
        "return self.priority < priority and will_last",
        "return False",
        (f"{HOLD_ORDER}::test_a_backlog_takes_no_hit_from_urgent_chats",),
    ),
    Mutant(
        "a request loses its hold to any that is more urgent",
        "return self.priority < priority and will_last",
        "return self.priority < priority",
        (f"{HOLD_ORDER}::test_a_queue_with_deadlines_keeps_the_gain_of_holds",),
    ),
    Mutant(
        "a late deadline keeps its hold however often it is passed",
        "number < self.stuck_number or ",
        "",
        (f"{HOLD_ORDER}::test_a_backlog_with_late_deadlines_loses_its_holds_once_it_is_passed",),
    ),
    Mutant(
        "the first backlog ever keeps its holds",
        "or self.is_class or",
        "or",
        (HOLD_QUEUE,),
    ),
    Mutant(
        "a backlog never gets its holds back",
        "since = self._ends - len(self._waiting)",
        "since = 0",
        (HOLD_QUEUE,),
    ),
    Mutant(
        "holds follow priorities that vLLM ignores",
        "request.priority if self._scheduler.batch.has_priorities else 0",
        "request.priority",
        (f"{HOLD_ORDER}::test_priorities_change_nothing_without_their_policy",),
    ),
    Mutant(
        "the pool never hears that a hold is urgent",
        "refresh.priority = 1\n",
        "pass\n",
        (f"{HOLD_ORDER}::test_the_pool_keeps_the_prompts_that_start_first_though_they_came_last",),
    ),
    Mutant(
        "a round leaves holds in the wrong order",
        "if behind and ahead:",
        "if False:",
        (HOLD_QUEUE,),
    ),
    Mutant(
        "lost holds come back in the wrong order",
        "if prefix.is_renewal else self._hold_levels)",
        "if False else self._hold_levels)",
        (PRIORITY,),
    ),
    Mutant(
        "shared: the holds of one engine end those of another",
        "keeps_new=True, holds_max=HOLDS_MAX",
        "keeps_new=True",
        (
            "tests/unit/backends/sharing/test_shared_holds.py::test_512_holds_last_until_their_engine_ends",
        ),
    ),
    Mutant(
        "a refresh counts one key for each block",
        "sum(1 / group.step for group in self.groups)",
        "sum(self.hash_tokens / group.block_tokens for group in self.groups)",
        ("tests/soak/test_step_keys.py",),
    ),
    Mutant(
        "renewals have a step's keys for themselves",
        "self._renew(room_keys if",
        "self._renew(KEYS_PER_STEP if",
        ("tests/unit/retention/test_renewals.py",),
    ),
    Mutant(
        "a hybrid's renewal forgets the states that workers have found",
        "self._found.union(before, search)",
        "{*before, *search}",
        ("tests/cases/test_hybrid_renewals.py",),
    ),
    Mutant(
        "a hybrid's renewal awaits no store of its last turn",
        "max(*self._ends.values(), self._coming)",
        "max(self._ends.values())",
        ("tests/cases/test_hybrid_renewals.py",),
    ),
    Mutant(
        "a hybrid's renewal misses a new state at the end of a block",
        "return ends[: first // self._step], search, ends[end // self._step :]",
        "return range(0), search, ends",
        ("tests/cases/test_hybrid_renewals.py",),
    ),
    Mutant(
        "a pool never counts as thrashing",
        "self._end_number = self._policy.now + THRASHING_REQUESTS",
        "pass",
        (f"{OVERLOAD}::test_a_queue_gets_the_room_of_running_prompts",),
    ),
    Mutant(
        "every pool counts as thrashing",
        "self._policy.now < self._end_number and ",
        "",
        (f"{OVERLOAD}::test_a_pool_with_room_gets_each_block_once_under_a_queue",),
    ),
    Mutant(
        "a postponed store takes blocks that vLLM has reused",
        "key in cached_keys(self._pool, self._pool.blocks[block_id])",
        "self._pool.blocks[block_id].block_hash is not None",
        (OVERLOAD,),
    ),
    Mutant(
        "only the first piece of a streaming prompt is stored",
        "max(request.store_end_tokens, event.store_end_tokens)",
        "request.store_end_tokens",
        (OVERLOAD,),
    ),
    Mutant(
        "a step is stored before vLLM has accepted it",
        "own = self.number if computes else math.inf",
        "own = math.inf",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a store waits only for the step that carries it",
        "next((one.number for one in self.under_way if one.tokens), own)",
        "own",
        (FAILED_STEPS,),
    ),
    Mutant(
        "the stores of a failed step start after all",
        "lease.step >= first_step",
        "False",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a deferred store waits for no step",
        "lazy.last_step() if lazy",
        "0 if lazy",
        (FAILED_STEPS,),
    ),
    Mutant(
        "the blocks of a failed step stay in vLLM's cache",
        "        self._isolate_started()\n        self._evict_all()\n",
        "",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a window that begins after a failed load is stored",
        " or not invalid_hashes.isdisjoint(own)",
        "",
        (f"{FAILED_STEPS}::test_a_window_that_begins_after_a_failed_load_is_not_stored",),
    ),
    Mutant(
        "two requests cache the same block of a failed load again",
        " and taken.isdisjoint(own)",
        "",
        (f"{FAILED_STEPS}::test_only_one_request_caches_the_blocks_of_a_failed_load_again",),
    ),
    Mutant(
        "another request's postponed store keeps a block of a failed load",
        "_stores_any(lease, wrong)",
        "False",
        (
            f"{SECOND}::test_a_postponed_store_takes_no_block_that_a_failed_load_has_reused_for_the_same_hash",
        ),
    ),
    Mutant(
        "a worker ignores the transfers of a dropped step",
        "if one.number in self._missed]",
        "if False]",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a worker keeps the results that a failed step has lost",
        "said.step < repeat.before_step and said.serial not in repeat.heard[self._rank]",
        "False",
        (FAILED_STEPS,),
    ),
    Mutant(
        "a slow step counts against a transfer",
        "self.heard_s < deadline_s",
        "now_s < deadline_s",
        (SLOW_STEPS,),
    ),
    Mutant(
        "a hit leaves out the margin below a window",
        "    vllm_compat.search_margins(probe)\n",
        "",
        (FILLS,),
    ),
    Mutant(
        "a load leaves an allocated block unfilled",
        "NULL_BLOCK_ID) != len(wanted)",
        "NULL_BLOCK_ID) < len(wanted)",
        (FILLS,),
    ),
    Mutant(
        "pinned blocks make a reset fail",
        "        scheduler.reset_despite_pins(self._resets)\n",
        "",
        (RESETS,),
    ),
    Mutant(
        "a request from before a reset puts old KV into the cache",
        "if not is_isolated(request):",
        "if False:",
        (RESETS,),
    ),
    Mutant(
        "preemption gives back the pins of stores that are still read",
        "    core.filling.pop(request.request_id, None)\n    core.counters.preemptions += 1\n",
        "    core.filling.pop(request.request_id, None)\n    core.counters.preemptions += 1\n"
        "    for lease in core.leases.values():\n"
        "        if lease.request is request and lease.pins_blocks:\n"
        "            core.emit(commands.ReleasePins(lease))\n",
        (SEARCH,),
    ),
    Mutant(
        "a layer does not wait for its stage",
        "arrival.wait(self._stages.stage_of.get(name, 0))",
        "pass",
        (OVERLAP,),
    ),
    Mutant(
        "a full graph waits only for stage 0",
        "self._unhooked.get(kind, STAGES_MAX)",
        "0",
        (OVERLAP,),
    ),
    Mutant(
        "an indexer gets a stage of its own",
        " if name in self._known]",
        "]",
        (OVERLAP,),
    ),
    Mutant(
        "a half-filled block arrives after the step has begun",
        "count - self._tails_first",
        "count",
        (f"{OVERLAP}::test_no_layer_is_read_before_it_arrives",),
    ),
    Mutant(
        "a request runs before its recurrent state has arrived",
        "        if self.begun_s is None:\n            return False\n",
        "        if self.begun_s is None:\n            return True\n",
        (f"{OVERLAP}::test_no_layer_is_read_before_it_arrives",),
    ),
    Mutant(
        "a short load gets a head start",
        "    elif may_promise:",
        "    elif False:",
        (f"{HEAD_START}::test_a_short_load_and_the_prompt_behind_it_start_at_once",),
    ),
    Mutant(
        "the short loads of a step do not add up",
        "total_s += load.object_pin.copy_s",
        "pass",
        (f"{HEAD_START}::test_only_the_loads_that_hide_together_run_in_their_step",),
    ),
    Mutant(
        "a load is promised although a rank has not pinned it",
        "        return is_pinned\n",
        "        return True\n",
        (CHOICES,),
    ),
    Mutant(
        "pins that no load takes never end",
        "            self.layers.pins.expire(metadata.last_pin_id)\n",
        "",
        (CHOICES,),
    ),
    Mutant(
        "a late question leaves a pin behind",
        "question.question_id > self._expired_id",
        "True",
        (OVERLAP,),
    ),
    Mutant(
        "a promised load does not pin its blocks",
        "lease.ranks_left\n    _pin_load(core, lease)\n",
        "lease.ranks_left\n",
        (CHOICES,),
    ),
    Mutant(
        "a result for an earlier generation is taken for the present one's",
        "        if request.state is not _LOADING or request.load_job_id != lease.job_id:\n"
        "            self._fire(request, _LEASE_CLOSED)\n",
        "        if request.state is not _LOADING:\n"
        "            self._fire(request, _LEASE_CLOSED)\n",
        (f"{SEARCH}::test_the_search_ends_and_counts[engine in any order]",),
    ),
    Mutant(
        "a load that has ended is reported in every step from then on",
        "        received, self._received = self._received, set()\n",
        "        received = set(self._received)\n",
        (WORKER,),
    ),
    Mutant(
        "a transfer ends without the last rank",
        "        self._all_ranks = (1 << limits.rank_count) - 1\n",
        "        self._all_ranks = (1 << max(1, limits.rank_count - 1)) - 1\n",
        (f"{SEARCH}::test_the_search_ends_and_counts[two requests, three leases, two ranks]",),
    ),
    Mutant(
        "keys do not carry the epoch",
        "        return _PREFIX.pack(self.namespace, epoch, group_index, rank)\n",
        "        return _PREFIX.pack(self.namespace, 0, group_index, rank)\n",
        (f"{SCHEDULER}::test_a_scenario_drawn_from_one_seed",),
    ),
    Mutant(
        "all ranks share one object",
        "        return _PREFIX.pack(self.namespace, epoch, group_index, rank)\n",
        "        return _PREFIX.pack(self.namespace, epoch, group_index, 0)\n",
        (SCHEDULER,),
    ),
    Mutant(
        "a lookup may take as long as a request may be idle",
        '_P.ASKING: Deadline("lookup_timeout_s"',
        '_P.ASKING: Deadline("idle_timeout_s"',
        (f"{SCHEDULER}::test_a_scenario_drawn_from_one_seed",),
    ),
    Mutant(
        "a boundary is keyed one unit off",
        "            index = boundary // self.hash_tokens - 1\n",
        "            index = boundary // self.hash_tokens\n",
        (SCHEDULER,),
    ),
    Mutant(
        "blocks that a stalled load may still write are not pinned",
        "    lease.ranks_stalled |= 1 << event.rank\n    _pin_load(core, lease)\n",
        "    lease.ranks_stalled |= 1 << event.rank\n",
        (
            "tests/cases/test_gpu_pauses.py::test_a_late_load_keeps_its_blocks_and_hits_return",
            f"{SEARCH}::test_the_search_ends_and_counts[ranks that stall]",
        ),
    ),
    Mutant(
        "a request whose load failed tries again",
        "    request.load_job_id = None\n    request.skips_lookups = True\n",
        "    request.load_job_id = None\n",
        (SEARCH, SCHEDULER),
    ),
    Mutant(
        "keys that failed a moment ago are looked up as if nothing had been",
        "        return {block_hash for block_hash in block_hashes if block_hash in self._until}\n",
        "        return set()\n",
        ("tests/cases/test_theme_03_load_failures.py",),
    ),
    Mutant(
        "tokens that asynchronous scheduling only expects count as computed",
        "    return int(request.num_computed_tokens - request.num_output_placeholders)\n",
        "    return int(request.num_computed_tokens)\n",
        ("tests/cases/test_theme_04_planning.py",),
    ),
    Mutant(
        "a load that was on its way during a reset is good",
        "        return epoch == self.current\n",
        "        return True\n",
        (f"{SCHEDULER}::test_a_scenario_drawn_from_one_seed",),
    ),
    Mutant(
        "what a failed synchronous load left behind stays in the engine's cache",
        "            self._pins.uncache(request, valid_tokens, self._rules)\n",
        "",
        ("tests/cases/test_theme_03_load_failures.py",),
    ),
    Mutant(
        "after a failed synchronous load, lives that may share its blocks go on storing",
        "    if lease.failed_after_success or (lease.synchronous and lease.failed):\n",
        "    if lease.failed_after_success:\n",
        (f"{SEARCH}::test_the_search_ends_and_counts[synchronous loads]",),
    ),
    Mutant(
        "one rank that holds an object is enough for a hit",
        "np.logical_and.reduce",
        "np.logical_or.reduce",
        ("tests/cases/test_theme_07_ranks.py",),
    ),
    Mutant(
        "a forked child looks blocks up in its copy of the parent's pool",
        "os.register_at_fork(after_in_child=LOCAL_POOLS.clear)\n",
        "",
        ("tests/unit/backends/lookup/test_local_lookups.py",),
    ),
    Mutant(
        "a port admits every key",
        "credentials == self._credentials",
        "True",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "a port is open on all interfaces",
        "if own.is_unspecified:",
        "if False:",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "a pool in this process answers for those on other hosts",
        "len(pools) == len(self._ranks)",
        "len(pools) == len(self._paths)",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "each lookup waits for a slow link",
        "self._timeouts += 1",
        "pass",
        (
            "tests/unit/backends/lookup/test_lookup_ports.py::test_a_slow_rank_costs_one_timeout_for_each_pause",
        ),
    ),
    Mutant(
        "a port behind a firewall goes unnoticed",
        "zmq.IMMEDIATE, 1",
        "zmq.IMMEDIATE, 0",
        ("tests/unit/backends/lookup/test_lookup_ports.py",),
    ),
    Mutant(
        "a socket on this host answers for a rank on another",
        "greetings[rank].host != host",
        "False",
        ("tests/cases/test_handshake.py",),
    ),
    Mutant(
        "the scheduler pins at sockets that it cannot reach",
        " and not distant else",
        " else",
        ("tests/cases/test_handshake.py",),
    ),
    Mutant(
        "null blocks are stored like others",
        "if block_id != NULL_BLOCK_ID and (reachable is None or reachable[at])\n",
        "if reachable is None or reachable[at]\n",
        ("tests/unit/connector/test_groups.py",),
    ),
    Mutant(
        "a life that began before a reset stores under the new epoch",
        "        if request.state is not _RUNNING or request.epoch != self.epoch:\n"
        "            return None\n",
        "        if request.state is not _RUNNING:\n            return None\n",
        (SEARCH, SCHEDULER),
    ),
    Mutant(
        "free blocks are given back when the workers have heard of their store",
        '            raise UsageError(f"transfer {event.job_id} is not open")\n'
        "        self._fire(lease, event)\n",
        '            raise UsageError(f"transfer {event.job_id} is not open")\n'
        "        self._fire(lease, event)\n"
        "        if lease.request is None:\n"
        "            lease.pins_blocks = False\n"
        "            self.pinned_blocks -= lease.block_count\n"
        "            self.emit(commands.ReleasePins(lease))\n",
        (f"{SEARCH}::test_the_search_ends_and_counts[free blocks]",),
    ),
    Mutant(
        "a free block is stored under the hash that it had when its store was deferred",
        "for key in cached_keys(self._pool, block):",
        "for key in self._deferred:",
        (f"{SCHEDULER}::test_a_scenario_drawn_from_one_seed",),
    ),
    Mutant(
        "any free block of a hash with a deferred store is stored",
        "if self._deferred.get(key) == block.block_id:",
        "if key in self._deferred:",
        (LAZY,),
    ),
    Mutant(
        "free blocks from before a reset are stored after it",
        '        if self.local_cache_is_stale:\n            return "declined_stale_epoch"\n',
        "",
        (f"{SEARCH}::test_the_search_ends_and_counts[free blocks]",),
    ),
    Mutant(
        "blocks that admitted requests count on are pinned",
        "return reserved_blocks + self._step if self._always",
        "return self._step if self._always",
        (LAZY,),
    ),
    Mutant(
        "a step reads a load whose last bytes are still to come",
        "        elif self._transfers.open and not self._is_idle:\n"
        "            self._order_arrivals()\n",
        "",
        (WORKER,),
    ),
    Mutant(
        "blocks that an arriving load still writes are not pinned",
        "    lease.ranks_arriving |= 1 << event.rank\n    _pin_load(core, lease)\n",
        "    lease.ranks_arriving |= 1 << event.rank\n",
        (SCHEDULER,),
    ),
    Mutant(
        "an arriving load gives its blocks back when the request goes on",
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
        "                and self._epochs.is_present(job.plan.epoch)\n",
        "",
        (WORKER,),
    ),
    Mutant(
        "a load that has arrived is reported again when it ends",
        "    Row(JobSucceeded, (_S.REPORTED,), _S.ENDED, _SUCCEED_QUIETLY),\n",
        "    Row(JobSucceeded, (_S.REPORTED,), _S.ENDED, _FINISH),\n",
        (WORKER,),
    ),
    Mutant(
        "a load that arrived before a reset has failed after it",
        "    Row(JobOutdated, (_S.REPORTED,), _S.ENDED, _SUCCEED_QUIETLY),\n",
        "    Row(JobOutdated, (_S.REPORTED,), _S.ENDED, _FAIL_QUIETLY),\n",
        (WORKER,),
    ),
    Mutant(
        "the blocks of a stalled load are freed while the backend may still write them",
        "_FAIL_EARLY: Final = Report(LoadReport.FAILED, JobStatus.STALLED)\n",
        "_FAIL_EARLY: Final = Report(LoadReport.FAILED, JobStatus.FAILED)\n",
        (WORKER,),
    ),
    Mutant(
        "the blocks of an arriving load are freed before its last bytes are written",
        "_FINISH_EARLY: Final = Report(LoadReport.FINISHED, JobStatus.ARRIVING)\n",
        "_FINISH_EARLY: Final = Report(LoadReport.FINISHED, JobStatus.SUCCEEDED)\n",
        (WORKER,),
    ),
    Mutant(
        "a stalled load is reported again when it ends",
        "    Row(JobFailed, (_S.STALLED,), _S.ENDED, _FAIL_QUIETLY),\n",
        "    Row(JobFailed, (_S.STALLED,), _S.ENDED, _FAIL),\n",
        (WORKER,),
    ),
    Mutant(
        "the engine goes on after a load has failed that vLLM may have read",
        "    Row(JobFailed, (_S.REPORTED,), _S.UNSAFE),\n",
        "    Row(JobFailed, (_S.REPORTED,), _S.ENDED, _FAIL_QUIETLY),\n",
        (WORKER,),
    ),
    Mutant(
        "a load from before a reset is good if another engine has reset the cache",
        "            return False\n        return epoch == self.current\n",
        "            pass\n        return epoch == self.current\n",
        (WORKER,),
    ),
    Mutant(
        "a failed synchronous load is computed with",
        "_FAIL_SYNC: Final = Report(LoadReport.INVALID, JobStatus.FAILED)\n",
        "_FAIL_SYNC: Final = Report(None, JobStatus.FAILED)\n",
        (WORKER,),
    ),
    Mutant(
        "jobs of a step that vLLM cuts short never get a result",
        "        if self._loads or self._stores:\n            self._drop_unsent()\n",
        "",
        (WORKER,),
    ),
    Mutant(
        "a request goes on from what one rank restores and another does not",
        "_LOAD_STALLED if lease.failed else _LOAD_ARRIVED)\n",
        "_LOAD_ARRIVED)\n",
        (f"{SEARCH}::test_the_search_ends_and_counts[ranks that stall]",),
    ),
    Mutant(
        "lives go on storing that may have read a load which could not fail, and did",
        "        if lease.ranks_arriving >> event.rank & 1:\n"
        "            lease.failed_after_success = True\n",
        "",
        (f"{SEARCH}::test_the_search_ends_and_counts[ranks that arrive]",),
    ),
    Mutant(
        "what is computed beside a load waits for it",
        "            if self._is_idle or self._overlaps:\n"
        "                self._transfers.report_arrivals(is_idle=self._is_idle)\n",
        "            self._is_idle = True\n"
        "            self._transfers.report_arrivals(is_idle=True)\n",
        (ARRIVALS,),
    ),
    Mutant(
        "stores of a step that computes nothing are not ordered after loads that arrive",
        "already made the GPU wait for these loads.\n            self._order_arrivals()\n",
        "already made the GPU wait for these loads.\n            pass\n",
        (ARRIVALS, WORKER),
    ),
    Mutant(
        "an object on disk is found before its bytes are written",
        "            segment.fill(self._io, slots.start, objects[part])\n",
        "            segment.records[slots] = reservation.records[part]\n"
        "            self.index.add(segment, list(slots))\n"
        "            segment.fill(self._io, slots.start, objects[part])\n",
        (f"{DISK}::test_an_object_is_found_on_disk_only_after_it_was_written",),
    ),
    Mutant(
        "bytes from disk are not compared with their checksum",
        " != entry.checksum:",
        " is None:",
        (f"{SEGMENTS}::test_a_slot_that_is_reused_during_a_read_is_a_miss_and_no_damage",),
    ),
    Mutant(
        "a record that was cut short names an object on disk",
        '    records["id"][records["crc"] != crcs(records)] = 0\n',
        "",
        (f"{SEGMENTS}::test_a_record_that_is_cut_short_or_damaged_names_no_object",),
    ),
    Mutant(
        "the disk evicts a block before its children",
        "if location is None or location[0].child_counts.item(location[1]):",
        "if location is None:",
        (DISK_EVICTION,),
    ),
    Mutant(
        "objects from before the clock was set back outlast new ones",
        "if self._newest_ns > now_ns + _TOLERANCE_NS:",
        "if False:",
        ("tests/unit/backends/cache/disk/test_disk_clock.py",),
    ),
    Mutant(
        "times in the future come back with a restart",
        "segment.save(range(slots[0], slots[-1] + 1))",
        "pass",
        ("tests/unit/backends/cache/disk/test_disk_clock.py",),
    ),
    Mutant(
        "a disk that has lost blocks counts as slow",
        "writer.backlog.overdue_count",
        "writer.backlog.skipped_count",
        ("tests/unit/backends/cache/disk/test_disk_health.py",),
    ),
    Mutant(
        "a prompt from before a reset counts as missed",
        "epoch * _SPREAD ^ self._namespace",
        "self._namespace",
        ("tests/cases/test_capacity_misses.py::test_a_reset_is_no_miss",),
    ),
    Mutant(
        "an engine's first requests fault its history in",
        "prefaults: bool = True",
        "prefaults: bool = False",
        (
            "tests/cases/test_capacity_misses.py"
            "::test_a_real_engine_faults_its_history_in_before_its_first_request",
        ),
    ),
    Mutant(
        "an engine's first requests fault the server's history in",
        "_fault_in(_mapped(file, mmap.MAP_SHARED))",
        "_mapped(file, mmap.MAP_SHARED)",
        ("tests/unit/backends/sharing/test_shared_history.py",),
    ),
    Mutant(
        "a miss counts where no pool has a state or a window",
        "not rules.has_state and rules.checkpoints is None",
        "True",
        (
            "tests/cases/test_capacity_misses.py::test_capacity_misses_are_what_a_pool_without_a_limit_restores",
        ),
    ),
    Mutant(
        "decode KV that a pool has refused is no capacity miss",
        "return int(request.num_tokens)",
        "return end",
        (
            "tests/cases/test_capacity_misses.py::test_decode_kv_for_which_a_pool_has_no_room_is_a_capacity_miss",
        ),
    ),
    Mutant(
        "a failed lookup counts as a capacity miss",
        "missed if was_answered else 0",
        "missed",
        ("tests/cases/test_capacity_misses.py::test_a_fault_is_no_capacity_miss",),
    ),
    Mutant(
        "an engine keeps the history of a server that has ended",
        "self.share(None)",
        "pass",
        ("tests/unit/backends/sharing/test_shared_history.py",),
    ),
    Mutant(
        "a block is written although its parent was skipped",
        "chain.parent in self._lost",
        "False",
        (
            f"{DISK_EVICTION}::test_the_rest_of_a_skipped_prompt_waits_until_its_beginning_is_written",
        ),
    ),
    Mutant(
        "every read error counts as damage",
        "if last.segment.data_bytes() < behind:",
        "if True:",
        (
            "tests/unit/backends/cache/disk/test_disk_errors.py::test_a_load_during_an_outage_changes_no_file_and_logs_one_line",
        ),
    ),
    Mutant(
        "the files of a volume that is away count as missing",
        "if path.name in os.listdir(path.parent):",
        "if False:",
        (
            "tests/property/test_disk_errnos.py::test_after_an_error_at_any_call_everything_restores[ENOENT]",
        ),
    ),
    Mutant(
        "a fast rank writes what a slow rank never will",
        "return bool(behind)",
        "return False",
        (DISK_OVERLOAD,),
    ),
    Mutant(
        "a worker on another host obeys its own epoch file",
        "self.follows_shared = shared.current() == epoch",
        "pass",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "a change of the model empties the disks of hosts",
        " and not metadata.model_version:",
        ":",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "idle hosts do not hear of a reset",
        " or self._empties_disk or ",
        " or ",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "a scheduler that returns to its host undoes a reset",
        "self._store.drop_older(time_ns, epoch, self._served())",
        "pass",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "a volume that is away empties the disks of other hosts",
        " or epoch in map(stand_in, current)",
        "",
        (DISK_EPOCHS,),
    ),
    Mutant(
        "repeated copies push out what a host's pools serve",
        "self._store.evict_first(repeats)",
        "pass",
        (DISK_SHARES,),
    ),
    Mutant(
        "a host's shared pool fills one folder",
        "sizes.index(min(sizes))",
        "0",
        (
            f"{DISK_SHARES}::test_a_start_with_a_copy_for_each_rank_keeps_what_shared_pools_have_written",
        ),
    ),
    Mutant(
        "each host writes other prompts",
        "share.needs_lots",
        "False",
        (f"{DISK_OVERLOAD}::test_hosts_and_unlike_stages_write_largely_the_same_prompts",),
    ),
    Mutant(
        "a rank whose writes fail stops its host",
        "self.ranks.step_aside()\n                self.begun_s",
        "self.begun_s",
        (f"{DISK_OVERLOAD}::test_a_rank_whose_writes_fail_stops_no_other_rank_and_catches_up",),
    ),
    Mutant(
        "disk: all engines of a pool have four reads together",
        "self._calls_per_engine * self.engine_count",
        "self._calls_per_engine",
        (f"{DISK_DEPTH}::test_each_engine_adds_four_reads",),
    ),
    Mutant(
        "disk: a slow disk gets the calls of all engines",
        " and size_bytes < self._bytes_max",
        "",
        (f"{DISK_DEPTH}::test_a_slow_disk_gets_no_more_bytes_at_once_than_from_one_engine",),
    ),
    Mutant(
        "disk: two writes extend one file",
        " and one.slot_count - 1 not in one.reserved",
        "",
        (f"{DISK_DEPTH}::test_each_engine_adds_a_write_that_extends_a_file_of_its_own",),
    ),
    Mutant(
        "disk: the slots of a write under way count as free",
        "is_free[1:][list(segment.reserved)] = False",
        "pass",
        (f"{DISK_DEPTH}::test_writes_that_fail_or_overtake_each_other_lose_nothing",),
    ),
    Mutant(
        "disk: writes fill every short gap",
        "_RESERVE_SHARE: Final = 0.03",
        "_RESERVE_SHARE: Final = 0.0",
        ("tests/unit/backends/cache/disk/test_disk_gaps.py",),
    ),
    Mutant(
        "shared: the server's reads take page faults",
        "not populate(address + begin, chunk_bytes)",
        "True",
        ("tests/unit/backends/sharing/test_shared_array.py",),
    ),
    Mutant(
        "each rank of a pool reads the same object",
        "self._being_read.isdisjoint(keys)",
        "True",
        ("tests/unit/backends/cache/disk/test_disk_reads.py",),
    ),
    Mutant(
        "the disk is read for a request that was aborted",
        "if self._loads or not self._waits(request):",
        "if self._loads:",
        ("tests/unit/backends/cache/disk/test_disk_reads.py",),
    ),
    Mutant(
        "a prompt evicts its own beginning",
        "if slot in ancestors:",
        "if False:",
        ("tests/unit/backends/cache/test_whole_prefixes.py",),
    ),
    Mutant(
        "a rank keeps something of every pin",
        "self._forget_done()\n            self._backlog.append",
        "self._backlog.append",
        ("tests/unit/backends/host/test_upkeep.py",),
    ),
    Mutant(
        "a reset is reported before it is on disk",
        "    os.fsync(descriptor)\n",
        "",
        (EPOCH,),
    ),
    Mutant(
        "an object gets a slab that ends before it does",
        "slab.size_bytes - stride + 1, stride)",
        "slab.size_bytes, stride)",
        (MANAGER,),
    ),
    Mutant(
        "a slab changes its class while it holds an object",
        "        if not slab.used_count:\n",
        "        if slab.used_count <= 1:\n",
        (MANAGER,),
    ),
    Mutant(
        "a run of objects crosses two registered pieces",
        "piece + step - 1 if",
        "piece + step if",
        (MANAGER,),
    ),
    Mutant(
        "a second store of a key replaces the first",
        "        held = list(",
        "        list(map(dict.pop, shards, keys, slots))\n        held = list(",
        (MANAGER,),
    ),
    Mutant(
        "an evicted key still names its slot",
        "map(dict.pop, ",
        "map(dict.get, ",
        (MANAGER,),
    ),
    Mutant(
        "a pinned object is evicted",
        "unpinned = self._unpinned(batch)",
        "unpinned = batch",
        (MANAGER,),
    ),
    Mutant(
        "no slab moves when the mix of sizes changes",
        "if not any(map(self._is_pinned, slots))",
        "if False",
        (MANAGER,),
    ),
    Mutant(
        "a reset frees an object during its load",
        "self._slabs.free(self._unpinned(slots))",
        "self._slabs.free(slots)",
        (MANAGER,),
    ),
    Mutant(
        "a store that failed is published",
        "if is_written:\n                self._index.add",
        "if True:\n                self._index.add",
        (MANAGER,),
    ),
    Mutant(
        "LRU lets a block outlive its parent",
        "parent if has_parent else self._root",
        "self._root",
        (MANAGER,),
    ),
    Mutant(
        "LRU evicts the beginning of a prompt first",
        "anchor, first = last, ABSENT",
        "first = ABSENT",
        (MANAGER,),
    ),
    Mutant(
        "a refill stores a block that vLLM has reused",
        "if block.block_hash == key:",
        "if block.block_hash is not None:",
        (PREFIXES,),
    ),
    Mutant(
        "a long load overwrites blocks that are not stored",
        "return 0 if is_stored else depth",
        "return 0",
        (PREFIXES,),
    ),
    Mutant(
        "evict-first blocks are never stored again",
        "        self._lazy.defer(parts)\n",
        "",
        (PREFIXES,),
    ),
    Mutant(
        "a pool is exclusive before vLLM has evicted a block",
        "        return self._has_evicted\n",
        "        return True\n",
        (PREFIXES,),
    ),
    Mutant(
        "a shared block takes the priority of its latest prompt",
        "np.fmax(self._earned[nodes], priority)",
        "priority",
        (PRIORITY,),
    ),
    Mutant(
        "the default policy evicts the beginning of a prompt first",
        "as_array(slots)[::-1]",
        "as_array(slots)",
        (PRIORITY,),
    ),
    Mutant(
        "a repeated key is linked twice",
        "        return kept\n\n    def",
        "        return nodes\n\n    def",
        (PRIORITY,),
    ),
    Mutant(
        "a later server answers the clients of an earlier one",
        "call.generation == self._generation and ",
        "",
        (CLIENT,),
    ),
    Mutant(
        "a node may lack the connector",
        "if _shape(own) != _shape(first):",
        "if own and first and _shape(own) != _shape(first):",
        ("tests/cases/test_ranks_options.py",),
    ),
    Mutant(
        "a rank goes on although another one has failed",
        "if isinstance(one, _Failure):",
        "if False:",
        (
            "tests/unit/connector/test_exchanges.py::test_an_error_of_one_rank_ends_the_start_of_both",
        ),
    ),
    Mutant(
        "running requests get no room while one waits",
        'is_running = request.status.name == "RUNNING"',
        "is_running = False",
        ("tests/cases/test_overload.py",),
    ),
    Mutant(
        "umbp alone makes vLLM accept embeddings",
        "resolve(_with(self, kv_transfer_config=None))",
        "resolve(self)",
        ("tests/cases/test_embeddings.py",),
    ),
    Mutant(
        "the scheduler names the KV from its own copy of the configuration",
        "return handshake.accept(config, answers)",
        "return handshake.accept(config, answers)[0], self._name_engine()[1]",
        ("tests/cases/test_handshake.py",),
    ),
    Mutant(
        "ranks with different KV heads share an object",
        "group.copies, rank // group.copies)",
        "group.copies)",
        ("tests/unit/connector/test_shards.py",),
    ),
    Mutant(
        "ranks on different hosts share a pool",
        "(one.host, rank - rank %",
        "(0, rank - rank %",
        ("tests/unit/connector/test_shards.py",),
    ),
    Mutant(
        "a stage looks up a group in which it has no layers",
        "if self.shard(group_index, rank) is None:",
        "if False:",
        ("tests/unit/connector/test_shards.py",),
    ),
    Mutant(
        "all ranks use the shard of rank 0",
        "return rank if row is None else row[rank]",
        "return 0",
        ("tests/unit/connector/test_topology.py",),
    ),
    Mutant(
        "a shared pool looks up only the shard of rank 0",
        "present[index] = present[index] and is_there and max(present[index], is_there)",
        "pass",
        ("tests/unit/connector/test_topology.py",),
    ),
    Mutant(
        "a restore onto the GPU's attention blocks leaves the state unloaded",
        "            if wanted:\n                block_ids",
        "            if wanted and not (self.kept and group.is_state):\n                block_ids",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a window is loaded only beyond the GPU's attention blocks",
        "if self.kept else begin_tokens",
        "if self.kept and group.window_tokens is None else begin_tokens",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a request shares the GPU's block in which its hit ends",
        "[: hit.end_tokens // group.block_tokens]",
        "[: -(-hit.end_tokens // group.block_tokens)]",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a hit counts on a block that the GPU has lost since the lookup",
        "if reuse.is_outdated(context, local_tokens):",
        "if False:",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a hit ends inside a block that only the GPU has",
        "            if not cut:\n",
        "            if True:\n",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "a restore uses attention blocks from before a reset",
        "weights.\n        if self._core.local_cache_is_stale:",
        "weights.\n        if False:",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "the unfilled blocks of a preempted request stay cached",
        'if request.status.name == "RUNNING":',
        "if False:",
        (UNFILLED,),
    ),
    Mutant(
        "a state that earlier stages have not written stays cached",
        "request.num_tokens - 1 - self._late_tokens",
        "request.num_tokens - self._late_tokens",
        (f"{UNFILLED}::test_no_turn_resumes_from_a_state_that_an_earlier_stage_has_not_written",),
    ),
    Mutant(
        "a preemption takes the last filled block for unfilled",
        "tokens = request.num_computed_tokens\n",
        "tokens = request.num_computed_tokens - 1\n",
        (f"{UNFILLED}::test_the_blocks_that_it_has_filled_stay_cached",),
    ),
    Mutant(
        "interrupts: a step that was cut short counts as none",
        "was_cut, self.is_planning = self.is_planning, True",
        "was_cut, self.is_planning = False, True",
        (f"{INTERRUPTS}::test_no_later_step_sends_the_stores_of_an_interrupted_one",),
    ),
    Mutant(
        "interrupts: stores start after a dropped step",
        " and not self.has_dropped_step:",
        ":",
        (
            f"{INTERRUPTS}::test_no_store_starts_after_a_dropped_step_although_its_own_step_has_come",
        ),
    ),
    Mutant(
        "interrupts: stores start again before the suspects have ended",
        "            if not self._suspects:\n                self._drop_cache()\n",
        "            self._suspects = []\n            self._drop_cache()\n",
        (f"{INTERRUPTS}::test_nothing_is_stored_while_a_request_goes_on_that_has_missed_a_step",),
    ),
    Mutant(
        "since 0.36: the valid blocks of a preempted reader are never stored",
        "                if is_preempted:",
        "                if False:",
        (f"{SECOND}::test_a_prompt_is_restored_whoever_has_brought_its_kv",),
    ),
    Mutant(
        "since 0.36: a hit is lengthened beside any option",
        "return not names",
        "return True",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "since 0.36: no request passes one whose load has failed",
        "        self._hide_failure(request)\n        return heeds",
        "        return heeds",
        (f"{SECOND}::test_a_failed_load_without_room_does_not_block_the_loaded_request_behind_it",),
    ),
    Mutant(
        "since 0.36: another connector fails for ever",
        " and request not in self._loaded_again:",
        ":",
        (f"{SECOND}::test_umbps_hit_does_not_let_another_connector_fail_for_ever",),
    ),
    Mutant(
        "since 0.36: a restore leaves a chunk of one token",
        "return 2 if any(is_aligned) else 1",
        "return 1",
        ("tests/cases/test_checkpoints.py",),
    ),
    Mutant(
        "since 0.36: clients skip the chat template",
        "if len(others) == len(connectors):",
        "if True:",
        ("tests/cases/test_chat_template.py",),
    ),
    Mutant(
        "since 0.36: the scheduler keeps its wrong size of a block",
        "planned,\n    )\n    return found\n",
        "planned,\n    )\n    return planned\n",
        ("tests/cases/test_handshake.py",),
    ),
    Mutant(
        "a hit reads a convolution's inputs of the same step",
        "0 if is_read_early else hit_tokens // size",
        "hit_tokens // size",
        (f"{UNFILLED}::test_a_hit_on_a_convolutions_inputs_of_the_same_step_waits_one_step",),
    ),
    Mutant(
        "a hit copies an unfilled block that the step computes",
        "if filled < end_tokens and",
        "if is_hit and filled < end_tokens and",
        (f"{UNFILLED}::test_a_hit_inside_a_block_of_the_same_step_waits_one_step",),
    ),
    Mutant(
        "a hit copies an unfilled block that is itself a copy",
        "tokens - tokens % group.block_size if is_hit else tokens",
        "tokens",
        (UNFILLED,),
    ),
    Mutant(
        "a hit takes a block that a running request holds for unfilled",
        "if filled < end_tokens and",
        "if",
        (UNFILLED,),
    ),
    Mutant(
        "the rule for unfilled blocks remembers the requests of all steps",
        "self._planned.clear()",
        "pass",
        (f"{UNFILLED}::test_only_the_requests_of_the_last_step_are_remembered",),
    ),
    Mutant(
        "an earlier connector gets the hit of full attention alone",
        "if not always_wins(connector, outer._connectors[0]):",
        "if False:",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "attention blocks that only the GPU has are never stored again",
        "request.planned_tokens if has_more else request.local_tokens",
        "request.local_tokens",
        (GPU_BLOCKS,),
    ),
    Mutant(
        "gen_ai: cached tokens are always added",
        "if entry.model in models or not entry.input_length:",
        "if True:",
        ("tests/unit/sizing/test_gen_ai.py::test_a_stray_count_does_not_lengthen_the_prompts",),
    ),
    Mutant(
        "gen_ai: one model decides for all",
        "if entry.model in models or not entry.input_length:",
        "if models or not entry.input_length:",
        ("tests/unit/sizing/test_gen_ai.py::test_each_model_counts_in_its_own_way",),
    ),
    Mutant(
        "sizing's times: Mooncake's are seconds",
        "        span = with_usual_unit(span, entries, hash_tokens)\n",
        "",
        ("tests/unit/cli/test_size_times.py::test_a_known_unit_gets_no_hint[Mooncake]",),
    ),
    Mutant(
        "sizing's times: a guessed unit raises no doubt",
        "if span.is_guessed:\n",
        "if False:\n",
        ("tests/unit/cli/test_size_times.py::test_a_guess_that_matters_begins_the_advice[ms]",),
    ),
    Mutant(
        "sizing's times: the advised limit on writes is too low",
        "key=keeps_up)]",
        "key=keeps_up) - 1]",
        (
            "tests/unit/cli/test_size_times.py::test_the_advised_limit_on_writes_saves_what_the_advice_says",
        ),
    ),
    Mutant(
        "sizing's writes: a limit is raised beyond the one that was advised against wear",
        "self._least_with_hits_of(self._most)",
        "self._least_with_hits_of(self._free)",
        (
            "tests/unit/cli/test_size_writes.py::test_a_limit_is_raised_only_as_far_as_the_drive_lasts",
        ),
    ),
    Mutant(
        "sizing's writes: a disk restores what still waits for its write",
        "own == _WRITTEN",
        "own != _MISSING",
        ("tests/unit/cli/test_size_writes.py::test_a_disk_only_adds_to_the_hits_of_its_pool",),
    ),
    Mutant(
        "sizing's writes: a disk that gains little within its rating gets a lower limit",
        "self.rated and self._is_worth(self.rated)",
        "self.rated",
        (
            "tests/unit/cli/test_size_writes.py::test_a_disk_that_gains_little_within_its_rating_is_not_worth_having",
        ),
    ),
    Mutant(
        "a disk saves up its idle time for later writes",
        "waiting = max(waiting - drained, 0) + size",
        "waiting = waiting - drained + size",
        ("tests/unit/cli/test_size_busy_hours.py::test_quiet_times_change_nothing",),
    ),
    Mutant(
        "a shared pool is held against the KV cache of only one engine",
        "size_bytes <= engines * gpu_bytes",
        "size_bytes <= gpu_bytes",
        (
            "tests/cases/test_start_line.py::test_a_shared_pool_or_a_disk_below_the_kv_caches_gets_a_warning",
        ),
    ),
    Mutant(
        "a next turn that overtakes the stores counts as a capacity miss",
        "if not (context.open_leases or context.postponed_stores):",
        "if True:",
        (
            "tests/cases/test_capacity_misses.py::test_a_next_turn_that_overtakes_the_stores_is_no_capacity_miss",
        ),
    ),
    Mutant(
        "sizing counts restores from a disk that the engine would skip",
        "if on_disk and not limits.is_skipped:",
        "if on_disk:",
        (
            "tests/unit/cli/test_size_deployments.py::test_a_disk_that_is_slower_than_the_gpu_saves_nothing",
        ),
    ),
    Mutant(
        "sizing blames the router for a replica that has stopped",
        " and (not ends or at < ends[before])",
        "",
        (
            "tests/unit/sizing/test_lives.py::test_a_router_is_not_blamed_for_replicas_that_stop[rolling]",
        ),
    ),
    Mutant(
        "sizing leaves an output out of the next turn",
        "+= before.input_length + (before.output_length or 0)",
        "+= before.input_length",
        ("tests/unit/sizing/test_checks.py",),
    ),
    Mutant(
        "the variables of LMCache get a warning although it runs beside umbp",
        "if any(map(_is_lmcache, _entries(transfer))):",
        "if False:",
        ("tests/unit/doctor/test_doctor_lmcache.py",),
    ),
    Mutant(
        "a backend's own option is refused because LMCache has its name",
        "{*owners, *TRANSLATED_NAMES}",
        "TRANSLATED_NAMES",
        ("tests/unit/doctor/test_doctor_lmcache.py",),
    ),
    Mutant(
        "another connector's size for each rank counts for the engine",
        "each * rank_count",
        "each",
        ("tests/unit/connector/test_migration.py",),
    ),
    Mutant(
        "a lookup sends a group's hashes as a slice that has others",
        "if listed[start:stop:step] == hashes else None",
        "if True else None",
        ("tests/unit/backends/lookup/test_long_lookups.py",),
    ),
    Mutant(
        "a step waits for the extra time of a long lookup",
        "left_s - context.lookup_extra_s",
        "left_s",
        ("tests/unit/connector/test_long_lookup_time.py",),
    ),
    Mutant(
        "a failed load that vLLM has passed over keeps its reserve",
        " - facts.lapsed_blocks",
        "",
        ("tests/cases/test_batch_slots.py",),
    ),
    Mutant(
        "a request needs room for blocks that others hold",
        " - _in_use(pool, group, hashes)",
        "",
        ("tests/cases/test_batch_slots.py",),
    ),
    Mutant(
        "loads do not count against the sequence slots of the batch",
        "batch.loading >= batch.free_places + lead or ",
        "",
        ("tests/cases/test_batch_slots.py",),
    ),
    Mutant(
        "loads do not count against the slots for adapters",
        "lacks_slot = len(loras) >= slots and",
        "lacks_slot = False and",
        ("tests/cases/test_batch_slots.py",),
    ),
    Mutant(
        "a request is looked up before its hashes contain its adapter",
        "if wait is not None:\n                return",
        "if False:\n                return",
        ("tests/unit/fsm/test_queue_pass.py",),
    ),
    Mutant(
        "an offer stands although a fact may matter",
        "            or self._may_matter(request) != _NOTHING\n",
        "",
        ("tests/unit/fsm/test_queue_pass.py",),
    ),
    Mutant(
        "answers expire unread",
        "if self.core.deadlines.may_be_due(now_s):",
        "if False:",
        ("tests/cases/test_slow_lookups.py",),
    ),
    Mutant(
        "later requests pass one that is looked up again",
        "_hit: request.is_asked_again and",
        "_hit: False and",
        ("tests/cases/test_slow_lookups.py",),
    ),
    Mutant(
        "loads run one at a time",
        "batch.loading >= batch.free_places + lead",
        "batch.loading >= 1",
        ("tests/property/test_no_harm.py",),
    ),
    Mutant(
        "the check takes restored answers for hits",
        "return has_hit and counts.restored <= _allowed_tokens(counts, prompts)",
        "return True",
        ("tests/unit/check/test_check_command.py::test_a_fault_decides_the_verdict",),
    ),
    Mutant(
        "the check counts the restores of other clients",
        "counts.restored - counts.of_others + min",
        "counts.restored + min",
        (
            "tests/unit/check/test_check_command.py::test_the_restores_of_other_clients_prove_nothing",
        ),
    ),
    Mutant(
        "the check prints the API key",
        '.replace(key, "***")',
        "",
        ("tests/unit/check/test_check_command.py::test_the_key_is_sent_and_never_printed",),
    ),
    Mutant(
        "GPU: a layer does not wait for its stage",
        "self._ends[stage].wait()",
        "pass",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: a layer does not wait for the stage that is running",
        "if stage >= self._done:",
        "if stage > self._done:",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: a load in stages does not wait for the model",
        "if is_fenced:",
        "if False:",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: a stage counts as done before it has ended",
        " and self._ends[self._done].query():",
        ":",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: a load counts as begun while it waits for the model",
        "return self._begin.query()",
        "return True",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: the event of a stage does not wait for its copies",
        "ends.append(self._record_event(stream))",
        "ends.append(begin)",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: the events of a load are on no stream",
        "event.record(stream)",
        "pass",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: a load does not wait for its list of objects",
        "        with stream:\n"
        "            objects = self._upload(np.stack([block_ids, addresses], axis=1))\n",
        "        objects = self._upload(np.stack([block_ids, addresses], axis=1))\n"
        "        with stream:\n",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: a load uses tiles that the other stream has yet to upload",
        "key = is_urgent, group_index, spans",
        "key = group_index, spans",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: an urgent load queues behind the others",
        "self._streams[is_urgent]",
        "self._streams[0]",
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: the pool's address is read before the kernel has found it",
        "found.cpu()",
        'found.to("cpu", non_blocking=True)',
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: the check of the loading kernel does not wait for it",
        "= target.cpu()",
        '= target.to("cpu", non_blocking=True)',
        (LAYER_COPIES,),
    ),
    Mutant(
        "GPU: the model does not wait for an arrival",
        "end.wait(stream)",
        "pass",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "sleep: a stream of another class is to wait for an arrival",
        "end.wait(stream)",
        "torch.accelerator.current_stream(self.device).wait_event(end)",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "sleep: events have the class that ignores the flag",
        "torch.cuda.Event(blocking=True",
        "torch.Event(blocking=True",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "sleep: an event on ROCm is not timed",
        "is_timed = is_rocm()",
        "is_timed = False",
        (STREAMS,),
    ),
    Mutant(
        "page locks: a refused call is not tried again",
        "if status == _NOT_SUPPORTED or (pause_s",
        "if True or (pause_s",
        (REFUSED_LOCKS,),
    ),
    Mutant(
        "page locks: the driver's error stays for the next kernel",
        "    while status := call():\n        _clear_error()\n",
        "    while status := call():\n",
        (REFUSED_LOCKS,),
    ),
    Mutant(
        "page locks: only one error means every size",
        "not self._begins and self._refuses_a_page()",
        "False",
        (REFUSED_LOCKS,),
    ),
    Mutant(
        "page locks: each pageable buffer warns",
        "if not is_known:",
        "if True:",
        (REFUSED_LOCKS,),
    ),
    Mutant(
        "page locks: the buffers of MORI are cut into pieces",
        " or self._is_whole or",
        " or",
        (REFUSED_LOCKS,),
    ),
    Mutant(
        "page locks: a copy crosses two registrations",
        "size = min(left, piece_bytes - offset % piece_bytes)",
        "size = left",
        (REFUSED_LOCKS,),
    ),
    Mutant(
        "page locks: the kernel is tried on a pageable pool",
        "if is_pageable(pool):\n        return",
        "if False:\n        return",
        (REFUSED_LOCKS,),
    ),
    Mutant(
        "rejoin: a copier keeps the pieces of its stand-in",
        "other._pool, other._piece_bytes = pool, piece_bytes_of(pool)",
        "other._pool = pool",
        (REJOIN,),
    ),
    Mutant(
        "rejoin: the kernel reads a pageable pool",
        'None":\n        if is_pageable(pool):',
        'None":\n        if False:',
        (REJOIN,),
    ),
    Mutant(
        "rejoin: the kernel reads across pieces that lie apart",
        "if (addresses != self._pieces[numbers] + inside).any():",
        "if False:",
        (REJOIN,),
    ),
    Mutant(
        "rejoin: pieces are small on ROCm",
        "self._is_whole or is_rocm():",
        "self._is_whole:",
        (REJOIN,),
    ),
    Mutant(
        "rejoin: a call can break a capture",
        "_CAPTURE_RELAXED: Final = 2",
        "_CAPTURE_RELAXED: Final = 0",
        (REJOIN,),
    ),
    Mutant(
        "rejoin: the new pool is locked without a pause",
        "self._enter(math.inf, self._is_closed.wait)",
        "self._enter(math.inf, None)",
        (REJOIN,),
    ),
    Mutant(
        "rejoin: the old pool is unlocked without a pause",
        "session.end(_LOOK_S, self._is_closed.wait)",
        "session.end(_LOOK_S)",
        (REJOIN,),
    ),
    Mutant(
        "rejoin: each piece of the old pool waits for a step",
        "while self._begins and time.monotonic() < end_s:",
        "while False:",
        (REJOIN,),
    ),
    Mutant(
        "GPU: a long stage is one launch",
        "max(1, _LAUNCH_BYTES // (len(tiles) * kernels.TILE_BYTES))",
        "1 << 30",
        (f"{LAYER_COPIES}::test_a_long_stage_takes_several_short_launches",),
    ),
    Mutant(
        "rejoin: a shutdown waits for the whole pool",
        "if pause is not None and pause(seconds):",
        "if pause is not None and pause(seconds) and False:",
        (REJOIN,),
    ),
    Mutant(
        "prefault: a slow host keeps huge pages",
        "if rate < self._slow_rate:",
        "if False:",
        (PREFAULT,),
    ),
    Mutant(
        "prefault: a busy host loses huge pages",
        "elif rate > _GAIN * huge_rate:",
        "elif True:",
        (PREFAULT,),
    ),
    Mutant(
        "sleep: a thread sleeps for an idle stream",
        "if not self._stream.query():",
        "if True:",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "sleep: a thread spins while the block ids are uploaded",
        ")).to(self._device, non_blocking=True)",
        ")).to(self._device)",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: the model waits for one stream of an arrival",
        "for end in self.ends:",
        "for end in self.ends[:1]:",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: a copy does not wait for its streams",
        "slots:\n                slot.stream.synchronize()",
        "slots:\n                pass",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: a copy waits for one of its streams",
        "            for slot in slots:\n                slot.stream.synchronize()",
        "            for slot in slots[:1]:\n                slot.stream.synchronize()",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: a copy that fails does not wait for its streams",
        "        yield slots\n",
        "        yield slots\n    except Exception:\n        slots = ()\n        raise\n",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: the second stream does not wait for the block ids",
        "slots[0].stream.synchronize()",
        "pass",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: a load is announced long before its end",
        "near_end.synchronize()",
        "pass",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: copies do not wait for the check of the gathering kernel",
        "kept[:1].cpu()",
        "pass",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "GPU: the pool drops the fence of a load in stages",
        "is_urgent=is_urgent, is_fenced=is_fenced",
        "is_urgent=is_urgent, is_fenced=False",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: the worker drops the fence of a load in stages",
        "is_urgent=overlap.in_step, is_fenced=is_fenced",
        "is_urgent=overlap.in_step, is_fenced=False",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "an interrupted forward pass is judged in the next idle step",
        "self.layers.drop_pass()",
        "pass",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "the layers of a simulated step that fails call no hook",
        "LAYERS[:DRAFTER] if self._layers",
        "() if self._layers",
        (f"{FINDINGS}::test_the_layers_of_a_failed_step_wait_for_a_load_in_stages",),
    ),
    Mutant(
        "GPU: the worker does not pass a layer's wait on",
        "self.copies.wait_for(stage)",
        "pass",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: objects are released before the load has read them",
        "        self._open[plan.job_id] = arrival\n",
        "        self._open[plan.job_id] = arrival\n        objects.release(was_loaded=True)\n",
        (f"{WORKER_STREAMS}::test_the_pool_keeps_the_objects_until_the_gpu_has_read_them",),
    ),
    Mutant(
        "GPU: a load in stages does not wait until its blocks are zeroed",
        "metadata.zeroes_blocks or ",
        "",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: a load in stages does not wait for the last user of its blocks",
        " or self._make_load_fence is not None\n",
        "\n",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: a load between steps does not wait for the last user of its blocks",
        "self._begin(job, self._load_fence)",
        "self._begin(job, None)",
        (f"{WORKER_STREAMS}::test_a_load_between_steps_comes_after_earlier_writes_to_its_blocks",),
    ),
    Mutant(
        "GPU: a fence is on no stream",
        "event.record()",
        "pass",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: a job does not wait at its fence",
        "job.fence()\n    except",
        "pass\n    except",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: MORI reads a slot before it is filled",
        "slot.stream.synchronize()\n        if",
        "pass\n        if",
        (f"{BOUNCED}::test_a_slot_is_used_again_only_when_the_device_and_mori_have_left_it",),
    ),
    Mutant(
        "GPU: MORI fills a slot on the device before it is empty",
        "slot.stream.synchronize()  # Now",
        "pass  # Now",
        (f"{BOUNCED}::test_a_slot_is_used_again_only_when_the_device_and_mori_have_left_it",),
    ),
    Mutant(
        "GPU: MORI fills a slot in host memory before it is empty",
        "emptied.synchronize()",
        "pass",
        (f"{BOUNCED}::test_a_slot_is_used_again_only_when_the_device_and_mori_have_left_it",),
    ),
    Mutant(
        "GPU: MORI's slots do not wait for the block ids",
        "ring.on_device[0].stream.synchronize()",
        "pass",
        (f"{BOUNCED}::test_a_slot_is_used_again_only_when_the_device_and_mori_have_left_it",),
    ),
    Mutant(
        "GPU: a transfer of MORI does not wait for its streams",
        "ending.callback(slot.stream.synchronize)",
        "pass",
        (f"{BOUNCED}::test_a_slot_is_used_again_only_when_the_device_and_mori_have_left_it",),
    ),
    Mutant(
        "GPU: the stores of an engine get no fence",
        "make_fence=make_fence,",
        "make_fence=None,",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: the loads of an engine get no fence",
        "None if is_ordered else make_fence",
        "None",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "events: a reset removes one copy of each block",
        " for _ in range(counts[name])",
        "",
        (ROUTERS,),
    ),
    Mutant(
        "events: a reset removes parents first",
        "reversed(counts)",
        "counts",
        (ROUTERS,),
    ),
    Mutant(
        "events: a load repeats nothing before its own blocks",
        "range(step - 1, len(hashes), step)",
        "()",
        (f"{ROUTERS}::test_a_late_router_learns_of_a_system_prompt_that_never_leaves_the_gpu",),
    ),
    Mutant(
        "events: a load repeats only the end of a chat",
        "due |= known.keys() & loaded.keys()",
        "pass",
        (ROUTERS,),
    ),
    Mutant(
        "order: a stored end outlives its prompt's beginning",
        "elif moving and is_idle(block):",
        "elif False:",
        ("tests/cases/test_eviction_order.py",),
    ),
    Mutant(
        "slow disk: a request does not look again after the disk has read ahead",
        "            if self.is_outdated(context):",
        "            if False:",
        (SLOW_DISK,),
    ),
    Mutant(
        "slow disk: blocks that were read ahead count as unread",
        "[not is_here for is_here in self.host.lookup(keys)]",
        "[True] * len(keys)",
        (SLOW_DISK,),
    ),
    Mutant(
        "slow disk: an early block is never read for those in memory behind it",
        "if group.needs_all_blocks and mask.any():",
        "if False:",
        (SLOW_DISK,),
    ),
    Mutant(
        "slow disk: no sample shows that it is fast again",
        "if time.monotonic() > self._sample_s:",
        "if False:",
        (
            "tests/unit/backends/cache/disk/test_read_rate.py::test_a_lookup_alone_shows_that_a_disk_is_fast_again",
        ),
    ),
    Mutant(
        "GPU: loads do not overlap by default",
        "options.load_overlap or is_gpu",
        "options.load_overlap",
        (WORKER_STREAMS,),
    ),
    Mutant(
        "GPU: the check passes a kernel that scatters backwards",
        "found.bitwise_not_())\n"
        "        reference.gather(known, part, found)\n"
        "        if not torch.equal(found, pattern.bitwise_not_()):",
        "pattern.bitwise_not_())\n"
        "        reference.gather(known, part, found)\n"
        "        if not torch.equal(found, pattern):",
        (DEVICE_COPIES,),
    ),
    Mutant(
        "a dead peer counts as a broken RDMA connection",
        "all(_holds(node, name) for",
        "any(_holds(node, name) for",
        (DETOUR,),
    ),
    Mutant(
        "an old standby client is closed under its transfer",
        "unused.user_count and not self._is_closed:",
        "unused.user_count and self._is_closed:",
        (DETOUR,),
    ),
    Mutant(
        "a node leaves a master that has lost nothing",
        "self._has_seen_marker = self._add_marker()",
        "self._has_seen_marker = self._add_marker() or True",
        ("tests/unit/backends/mori/test_listing.py",),
    ),
    Mutant(
        "a checksum leaves out the key",
        "xxhash.xxh3_128(name.encode())",
        "xxhash.xxh3_128()",
        (f"{CHECKED}::test_only_checked_bytes_reach_a_gpu",),
    ),
    Mutant(
        "a load with a wrong checksum counts",
        "in arrived if matches[index]}",
        "in arrived}",
        (f"{CHECKED}::test_only_checked_bytes_reach_a_gpu",),
    ),
    Mutant(
        "a GPU's checksum leaves out the KV",
        "(objects)[:, None]",
        "(objects)[:, None] * 0",
        (f"{CHECKED}::test_each_kind_of_damage_is_noticed",),
    ),
    Mutant(
        "a GPU's checksum is read before it is computed",
        "stream.synchronize()\n        return",
        "pass\n        return",
        (f"{CHECKED}::test_only_checked_bytes_reach_a_gpu",),
    ),
    Mutant(
        "a sum of words leaves out their places",
        "positions.mul_(STEP)",
        "positions.mul_(0)",
        (f"{CHECKED}::test_each_kind_of_damage_is_noticed",),
    ),
    Mutant(
        "a wrong object stays on other nodes",
        "removal.holders.update(node.address for node in others)",
        "removal.holders.update(node.address for node in others[:1])",
        (f"{CHECKED}::test_each_copy_goes_when_its_lease_ends_and_the_master_is_asked_once",),
    ),
    Mutant(
        "soak: events withdraw only the failed blocks of the last rank",
        "failed.setdefault(result.job_id, []).extend(result.failed_hashes)",
        "failed[result.job_id] = result.failed_hashes",
        (f"{FINDINGS}::test_events_withdraw_the_blocks_that_failed_to_load_on_each_rank",),
    ),
    Mutant(
        "soak: a failed load from before a reset withdraws new blocks",
        "leases = self._in_epoch(leases)",
        "leases = list(leases)",
        (f"{FINDINGS}::test_a_failed_load_from_before_a_reset_withdraws_no_block",),
    ),
    Mutant(
        "soak: events leave out the stores of every request that has ended",
        "))\n                if not lease.failed:",
        "))\n"
        "                if not (lease.failed or (lease.source and lease.source.is_finished())):",
        _pasted("events_need_not_name_the_blocks_of_a_request_that_has_got_a_salt_after_its_end"),
    ),
    Mutant(
        "soak: a long image without a grid is reusable",
        " and item.mm_position.length <= _EXACT_SIDE",
        "",
        _pasted("a_long_image_without_a_grid_is_not_stored_under_video_pruning"),
    ),
    Mutant(
        "soak: events forget the tokens of a block that is being stored",
        "GpuEvents(self._pool, self._moving_free_blocks)",
        "GpuEvents(self._pool)",
        (
            f"{FINDINGS}::test_events_announce_a_deferred_store_that_has_outlasted_its_hashes_in_vllm",
        ),
    ),
    Mutant(
        "soak: a failed step loses evictions",
        "        if after_failure:\n",
        "        if False:\n",
        (f"{FINDINGS}::test_events_withdraw_the_blocks_whose_eviction_a_failed_step_has_lost",),
    ),
    Mutant(
        "soak: a router expects events of a request that has got a salt",
        "return self.source is None or not self._has_salt()",
        "return True",
        (f"{FINDINGS}::test_events_need_not_repeat_the_load_of_a_request_that_has_got_a_salt",),
    ),
    Mutant(
        "events: a restore visits groups that no cache keeps",
        "        if vllm_compat.is_cacheable(group)\n",
        "",
        (
            "tests/cases/test_model_families.py::test_a_restore_announces_the_groups_that_a_cache_keeps",
        ),
    ),
    Mutant(
        "an ended request keeps its images",
        "request.source, request.adapter = event.source, None",
        "request.adapter = None",
        ("tests/cases/test_ended_requests.py",),
    ),
    Mutant(
        "the name of an adapter keeps an ended request",
        "request.source, request.adapter = event.source, None",
        "request.source = event.source",
        ("tests/cases/test_ended_requests.py",),
    ),
    Mutant(
        "a refill keeps an ended request",
        "                lease.refill_source = event.source",
        "                pass",
        ("tests/cases/test_ended_requests.py",),
    ),
    Mutant(
        "events lose the embeddings of an ended request",
        "            _hash_embeddings(request, pool, block_sizes)",
        "            pass",
        ("tests/cases/test_ended_requests.py",),
    ),
    Mutant(
        "the blocks of an ended request lose their order",
        "        self._pins.hand_over(context.source, ended)\n",
        "",
        ("tests/cases/test_eviction_order.py",),
    ),
    Mutant(
        "a pin counts as a reuse",
        "        block_pool.metrics_collector = None\n",
        "",
        ("tests/cases/test_cache_metrics.py",),
    ),
    Mutant(
        "a node gets only MORI's 64 MiB for its index",
        "MESSAGE_BYTES: Final = 1 << 30",
        "MESSAGE_BYTES: Final = 64 << 20",
        ("tests/distributed/test_large_index.py::test_an_index_above_64_mib_is_listed_again",),
    ),
    Mutant(
        "the master drops a node while it sends its index",
        "self._master.keep_alive(self._node_id)",
        "pass",
        ("tests/distributed/test_large_index.py::test_a_slow_index_is_listed_again",),
    ),
    Mutant(
        "nodes reach each other through the proxy",
        ", *_endings_of_addresses(but=collector)",
        "",
        ("tests/distributed/test_proxy.py::test_nodes_reach_each_other",),
    ),
    Mutant(
        "mori: a renewal displaces another refresh",
        "(first := self._renewals or own)",
        "(first := self._others or own)",
        ("tests/unit/backends/mori/test_refresh.py",),
    ),
    Mutant(
        "mori: a store waits for a round that cannot end in time",
        " + self._key_count * key_s <= end_s",
        " <= end_s",
        (
            "tests/unit/backends/mori/test_refresh.py::test_a_store_waits_only_for_a_round_that_ends_in_time",
        ),
    ),
    Mutant(
        "mori: a server opens MORI's default port for metrics",
        'port if is_port else "0"',
        "port",
        ("tests/unit/backends/test_standalone_options.py",),
    ),
    Mutant(
        "mori: refreshes take every server for one of 4 GiB",
        "self._pool_bytes or DEFAULT_CAPACITY_BYTES,",
        "DEFAULT_CAPACITY_BYTES,",
        (
            "tests/standalone/test_foreign_servers.py::test_refreshes_keep_the_end_of_a_prompt_of_several_gib",
        ),
    ),
    Mutant(
        "mori: the facts of a crashed server count for the next",
        "found if found.socket_ns in (None, _socket_ns(address)) else cls()",
        "found",
        (
            "tests/standalone/test_foreign_servers.py::test_the_size_follows_a_server_that_replaces_one_of_umbp",
        ),
    ),
    Mutant(
        "mori: refreshes keep a wrong object in the server",
        "= self._wrong.usable(names, found)",
        "= found",
        ("tests/standalone/test_standalone_checksums.py",),
    ),
    Mutant(
        "mori: a checksum takes a page of the server",
        "_PAGE_BYTES) + CHECKSUM_ROOM_BYTES",
        "_PAGE_BYTES)",
        ("tests/standalone/test_standalone_checksums.py",),
    ),
    Mutant(
        "mori: a hung server keeps a job's blocks",
        'name=f"umbp-standalone-{site.rank}",\n            on_stall=StallPolicy.GIVE_UP',
        'name=f"umbp-standalone-{site.rank}",\n            on_stall=StallPolicy.REPORT',
        (
            "tests/standalone/test_standalone_faults.py::test_a_stopped_server_fails_one_job_and_refuses_the_others",
        ),
    ),
    Mutant(
        "mori: a job uses blocks that it has lost",
        "if self._is_revoked:",
        "if False:",
        (f"{BOUNCED}::test_blocks_that_are_taken_back_during_a_call_are_left_alone",),
    ),
    Mutant(
        "mori: an announced load is given up",
        "running.is_announced = True",
        "pass",
        ("tests/unit/backends/test_job_runner.py",),
    ),
    Mutant(
        "mori: an engine's core dump has its pool",
        "last - first >= least_bytes",
        "False",
        ("tests/distributed/test_core_dumps.py",),
    ),
    Mutant(
        "mori: a server's core dump has its pool",
        "undumped_program(command)",
        "command",
        (
            "tests/standalone/test_standalone_server.py::test_the_first_engine_starts_the_server_and_it_outlives_all",
        ),
    ),
    Mutant(
        "a master inherits the proxy",
        " or name in PROXY_VARIABLES",
        "",
        ("tests/distributed/test_proxy.py::test_a_full_pool_is_evicted",),
    ),
    Mutant(
        "soak: a comparison keeps the short limit on copies of the drawn engine",
        "        timeout_ms=30_000,\n        stall_limit_ms=None,\n",
        "        timeout_ms=30_000,\n",
        (f"{FINDINGS}::test_a_comparison_has_no_limit_that_stops_the_engine_during_a_slow_load",),
    ),
    Mutant(
        "soak: it expects decode KV whose state a pipeline writes late",
        "            and not writes_states_late(*configs)\n",
        "",
        (f"{FINDINGS}::test_no_decode_kv_is_promised_whose_state_a_pipeline_writes_late",),
    ),
    Mutant(
        "soak: a router expects events of a load that has stalled",
        "if self.has_stalled:",
        "if False:",
        (f"{FINDINGS}::test_events_need_not_repeat_a_load_that_has_stalled",),
    ),
    Mutant(
        "new weights: a reset ignores buffers",
        "[*parameters, *constants, ",
        "[*parameters, ",
        ("tests/cases/test_weight_changes.py::test_what_forward_passes_write_is_no_change",),
    ),
    Mutant(
        "new weights: what a pass writes counts as a change",
        " and name not in scratch",
        "",
        ("tests/cases/test_weight_changes.py::test_what_forward_passes_write_is_no_change",),
    ),
    Mutant(
        "new weights: hidden weights are trusted after a program has run",
        "(is_first or self._snapshots.sees_all_weights)",
        "True",
        (f"{PROGRAM_CALLS}::test_weights_that_umbp_cannot_compare_end_sharing_at_the_next_batch",),
    ),
    Mutant(
        "new weights: a program's call is not watched",
        "method if is_own else functools.partial(_run_watched, method)",
        "method",
        (f"{PROGRAM_CALLS}::test_a_call_counts_although_it_changes_nothing_that_umbp_compares",),
    ),
    Mutant(
        "new weights: a declared call counts",
        "calls.keeps_kv(function)",
        "False",
        (f"{PROGRAM_CALLS}::test_other_calls_cost_no_read_and_no_hit",),
    ),
    Mutant(
        "new weights: each reset of an update costs a read",
        '["JUST_READ"], "UPDATING", None',
        '["JUST_READ"], "CHANGED", None',
        (f"{PROGRAM_CALLS}::test_an_update_tensor_by_tensor_costs_at_most_two_reads",),
    ),
    Mutant(
        "new weights: a reset during an update keeps the epoch",
        'changing the model", at_once=True',
        'changing the model"',
        (f"{PROGRAM_CALLS}::test_each_reset_of_an_update_ends_the_epoch",),
    ),
    Mutant(
        "new weights: a step ends the watch over an open call",
        "after.callback(self._changed, reason)",
        "pass",
        (f"{PROGRAM_CALLS}::test_a_call_that_outlasts_the_begin_of_a_step_is_a_change",),
    ),
    Mutant(
        "new weights: new requests do not wait for a comparison",
        "if has_new_requests:",
        "if False:",
        (f"{PROGRAM_CALLS}::test_a_direct_change_ends_sharing_before_new_requests",),
    ),
    Mutant(
        "new weights: a store does not wait for a comparison",
        "if metadata.stores:",
        "if False:",
        (f"{PROGRAM_CALLS}::test_a_write_between_two_steps_gets_no_shared_name",),
    ),
    Mutant(
        "plugins: a patch of vLLM is not found",
        "found |= search.patches",
        "pass",
        ("tests/unit/connector/identity/test_attributes.py",),
    ),
    Mutant(
        "plugins: an engine with foreign code has an ordinary name",
        "foreign.patches(parts) if parts else {}",
        "{}",
        (
            "tests/e2e/test_engine_plugins.py::test_a_plugin_shares_no_kv_with_an_ordinary_engine[after_the_load-hook]",
        ),
    ),
    Mutant(
        "identity: unknown weights get a lasting name",
        "if is_unknown or lists_objects",
        "if lists_objects",
        (
            "tests/unit/connector/identity/test_identity.py::test_weights_that_nothing_identifies_need_a_name",
        ),
    ),
    Mutant(
        "old disks: KV that may be wrong is served",
        "matches if is_adopted else ()",
        "matches",
        ("tests/unit/connector/identity/test_stored.py",),
    ),
    Mutant(
        "old disks: an ordinary engine adopts patched KV",
        'if "patches" in manifest or _ranks_patches(manifest):',
        "if True:",
        ("tests/unit/connector/identity/test_stored.py",),
    ),
    Mutant(
        "old disks: a reset of 0.15 does not end older KV",
        "left &= source.epochs_to_serve(one, left).keys()",
        "pass",
        ("tests/unit/connector/identity/test_stored.py",),
    ),
    Mutant(
        "plugins: a descriptor is no code",
        'callable(value) or hasattr(type(value), "__get__")',
        "callable(value)",
        ("tests/unit/connector/identity/test_ways_to_patch.py",),
    ),
    Mutant(
        "plugins: a function's globals say where it is from",
        'if named and file == scope.get("__file__")',
        "if named",
        ("tests/unit/connector/identity/test_ways_to_patch.py",),
    ),
    Mutant(
        "plugins: an installed package may replace a function",
        'return is_new or (package(module) != "torch" and name in libraries.variables(module))',
        "return True",
        ("tests/unit/connector/identity/test_ways_to_patch.py",),
    ),
    Mutant(
        "plugins: the manifest lacks them",
        'own["plugins"] = plugins',
        "pass",
        ("tests/unit/connector/identity/test_identity.py",),
    ),
    Mutant(
        "old disks: a start erases the earlier releases",
        "[*earlier, *writers]",
        "writers",
        ("tests/unit/compat/test_old_engine_disk.py",),
    ),
    Mutant(
        "roles: a producer has a namespace of its own",
        '_with(transfer, kv_role="kv_both")',
        "transfer",
        ("tests/cases/test_embeddings.py",),
    ),
    Mutant(
        "embeddings: a producer beside umbp turns them on",
        ' or one.role == "kv_producer"',
        "",
        ("tests/cases/test_embeddings.py",),
    ),
    Mutant(
        "shared: a location is used with the next server's memory",
        "self.client.generation != place.generation",
        "False",
        (
            f"{SHARED_FAULTS}::test_a_location_in_one_server_is_never_used_with_the_memory_of_the_next",
        ),
    ),
    Mutant(
        "shared: a session hangs up before its last pin",
        " or self._pinned:",
        ":",
        (
            f"{SHARED_FAULTS}::test_a_rank_that_has_lost_a_living_server_keeps_its_pins_until_their_release",
        ),
    ),
    Mutant(
        "shared: the memory of a dead server stays mapped",
        "self._model = self._mapping = None",
        "self._model = None",
        (
            f"{SHARED_FAULTS}::test_restarts_leave_no_memory_thread_or_file_behind_even_without_the_collector",
        ),
    ),
    Mutant(
        "shared: a rank ignores where its pool begins",
        "offset=place.offset",
        "offset=0",
        (
            f"{SHARED_ENGINES}::test_ranks_with_other_sizes_and_shares_each_have_their_own_part_of_the_memory",
        ),
    ),
    Mutant(
        "shared: a call waits for a server that is known to hang",
        "if self.is_silent or time.monotonic() >= deadline_s",
        "if time.monotonic() >= deadline_s",
        (f"{SHARED_FAULTS}::test_a_hung_server_costs_one_wait_and_keeps_its_objects",),
    ),
    Mutant(
        "shared: a server's death fails a load that has arrived",
        "NO_TICKET:\n            with suppress(BackendError):",
        "NO_TICKET:\n            with suppress(_LateError):",
        (f"{SHARED_FAULTS}::test_a_load_whose_server_dies_during_the_copy_succeeds",),
    ),
    Mutant(
        "shared: a killed rank's GPU gets no time to end its copies",
        "self._is_closed.wait(self._grace_s)",
        "self._is_closed.is_set()",
        (f"{CLIENT}::test_the_tickets_of_a_client_outlast_it_for_the_grace",),
    ),
    Mutant(
        "shared: a reset frees the KV of other models",
        "self._host.drop_epoch(*ended)",
        "self._host.drop_epoch(ended[0])",
        (f"{SHARED_ENGINES}::test_a_reset_frees_the_objects_of_its_own_model_only",),
    ),
    Mutant(
        "shared: a reset does not reach the disk",
        "source.after_reset = disk.save_reset",
        "pass",
        (
            "tests/unit/backends/sharing/test_shared_maintenance.py::test_a_reset_outlasts_the_host_on_a_disk_of_0_10",
        ),
    ),
    Mutant(
        "shared: an older disk undoes a reset",
        "saved.with_resets_of(own) if own and saved else own or saved",
        "saved or own",
        ("tests/unit/backends/test_epoch_tables.py",),
    ),
    Mutant(
        "shared: a reset on the disk gives way to an older one",
        "theirs if ended == ours else _new_epoch()",
        "theirs",
        ("tests/unit/backends/test_epoch_tables.py",),
    ),
    Mutant(
        "shared: a restored epoch file undoes a reset before the cleaning",
        " or number_in(file) != kept.number:",
        ":",
        (
            "tests/unit/backends/sharing/test_shared_maintenance.py::test_a_server_that_restores_its_files_undoes_no_reset_that_it_has_not_seen",
        ),
    ),
    Mutant(
        "shared: a restored epoch file undoes a reset after the cleaning",
        "kept.with_resets_of(found or kept)",
        "kept",
        (
            "tests/unit/backends/sharing/test_shared_maintenance.py::test_a_server_that_restores_its_files_undoes_no_reset_that_it_has_not_seen",
        ),
    ),
    Mutant(
        "shared: an engine's detour frees the pool's KV",
        " if epoch != present]",
        "]",
        ("tests/unit/backends/sharing/test_shared_maintenance.py::test_a_cleaning_costs_no_kv",),
    ),
    Mutant(
        "shared: an engine's detour frees the disk's KV",
        " if one.epoch == present]",
        "]",
        ("tests/unit/backends/sharing/test_shared_maintenance.py::test_a_cleaning_costs_no_kv",),
    ),
    Mutant(
        "a server removes the files of its successor",
        "        if self._has_lock():\n            own",
        "        if self._bound:\n            own",
        ("tests/unit/backends/lookup/test_cleaned_sockets.py",),
    ),
    Mutant(
        "the index trusts a stale guess",
        " and self._keys.take(slots).tolist() == piece",
        "",
        ("tests/unit/backends/cache/test_long_prompts.py",),
    ),
    Mutant(
        "shared: an engine that rests stays the reporter",
        "max(REST_S, now_s - self._reported_s)",
        "REST_S",
        (
            "tests/unit/backends/sharing/test_shared_engines.py::test_the_sum_of_gauges_follows_the_pool_while_the_oldest_engine_rests",
        ),
    ),
    Mutant(
        "shared: all models get one server",
        "namespace + os.fsencode(below)",
        "os.fsencode(below)",
        (f"{SHARED_ENGINES}::test_each_model_gets_a_pool_of_its_own_without_an_address",),
    ),
    Mutant(
        "shared: the server ends with its first engine",
        "self._outlives_engines or self._members or",
        "self._outlives_engines or",
        (
            f"{SHARED_ENGINES}::test_engines_that_start_at_once_get_one_server_which_ends_after_the_last",
        ),
    ),
    Mutant(
        "shared: every engine reports the pool",
        "self is reporter",
        "reporter is not None",
        (
            f"{SHARED_ENGINES}::test_the_sum_over_engines_counts_the_pool_once_also_after_the_first_has_left",
        ),
    ),
    Mutant(
        "shared: the requests of an engine that has left are still read ahead",
        "self._end_holds(self._leases.take_of(name))",
        "pass",
        (
            f"{SHARED_FAULTS}::test_the_waiting_requests_of_an_engine_that_has_left_take_no_room_to_read_ahead",
        ),
    ),
    Mutant(
        "a reset does not wait for an engine on a slow volume",
        "for one in found if one.number not in numbers",
        "for one in found if not numbers",
        ("tests/cases/test_epoch_watch.py",),
    ),
    Mutant(
        "an engine that no reset waits for keeps its hits during a stall",
        " or self._isolate(request_id)",
        "",
        ("tests/cases/test_epoch_watch.py",),
    ),
    Mutant(
        "a lookup server waits for a client that has left",
        "router.setsockopt(zmq.LINGER, 0)",
        "pass",
        (
            "tests/unit/backends/lookup/test_lookup_ports.py::test_no_connection_waits_to_deliver_after_a_close",
        ),
    ),
    Mutant(
        "shared: each engine counts on the whole rate of the disk",
        "rate / (1 + self.other_readers)",
        "rate",
        (f"{SHARED_ENGINES}::test_an_engine_expects_only_its_share_of_the_disks_rate",),
    ),
    Mutant(
        "shared: each API server gives the advice on private pools",
        "if not is_one_of_several_servers(vllm_config.parallel_config):",
        "if True:",
        (
            "tests/unit/doctor/test_doctor_and_engine.py::test_only_the_process_that_starts_the_api_servers_advises_a_shared_pool",
        ),
    ),
    Mutant(
        "shared: the doctor counts the disk for each engine",
        "each if self.is_shared else ",
        "",
        ("tests/unit/doctor/test_doctor_shared.py::test_the_disk_counts_once_for_all_engines",),
    ),
    Mutant(
        "shared: a session copies through the first server's memory",
        "return self._model.with_pool(buffer)",
        'return vars(self._model).setdefault("first", self._model.with_pool(buffer))',
        (f"{SHARED_FAULTS}::test_a_rank_copies_through_the_memory_of_its_present_server",),
    ),
    Mutant(
        "shared: umbp size counts one engine's disk for all",
        "int(disk_bytes * scale * _DISK_FILL)",
        "int(disk_bytes * _DISK_FILL)",
        (
            "tests/unit/cli/test_size_deployments.py::test_a_shared_disk_has_the_size_and_the_rates_of_the_engines_disks",
        ),
    ),
    Mutant(
        "a system prompt makes a newcomer a next turn",
        "if self._forks[end] < _FORKS:",
        "if True:",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "a second sample counts as a next turn",
        "queued.began - earlier.number < _REPEAT_GAP",
        "False",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "a common prefix sinks with its prompts",
        "(common.is_rare or is_sinking)",
        "common.is_rare",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "a popular document ranks like a system prompt",
        "common.pause > _BUSY_PAUSE and",
        "False and",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "a pool that has missed nothing tries the exclusive mode",
        "0 < NEARLY * pool < gpu and",
        "0 < NEARLY * pool < 2 * gpu and",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "a queue does not make a tight pool exclusive",
        "has_queued=queued.is_long",
        "has_queued=False",
        ("tests/unit/retention/test_queueing.py",),
    ),
    Mutant(
        "short waits count as a queue",
        "record.arrived_s > _WAIT_S",
        "record.arrived_s > 0",
        ("tests/unit/retention/test_queueing.py",),
    ),
    Mutant(
        "a few waiting requests count as a queue",
        "self._queued_share > 0.5",
        "self._queued_share > 0",
        ("tests/unit/retention/test_queueing.py",),
    ),
    Mutant(
        "a queue makes an ample pool exclusive",
        "-margin < beyond",
        "-4 * margin < beyond",
        ("tests/unit/retention/test_queueing.py",),
    ),
    Mutant(
        "a useless disk makes a pool exclusive sooner",
        "NEARLY * max(self._pool_size, disk_size)",
        "NEARLY * disk_size",
        ("tests/unit/retention/test_queueing.py",),
    ),
    Mutant(
        "a miss weighs no more under a queue",
        "weight * reuse.size * is_near",
        "reuse.size * is_near",
        ("tests/unit/retention/test_queueing.py",),
    ),
    Mutant(
        "an ample pool evicts by priority",
        "self._judge.slack_size, self.now",
        "math.inf, self.now",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "a batch of one-off prompts outranks the chats of an ample pool",
        "if reuse.size and prompt.has_come_back:",
        "if reuse.size:",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "outputs and prompts are copied twice for next to no hit",
        " + _GAIN_MIN * self._new * self._stores_twice",
        "",
        ("tests/unit/retention/test_reuse.py",),
    ),
    Mutant(
        "outputs cost the ghost cache nothing",
        "- _STORE_COST * output",
        "",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "the first wave has no credit",
        "self._lead + self._credit >= 0",
        "self._lead > 0",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "outputs that a preempted request needs are not stored",
        " or self._forced > 0",
        "",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "outputs take no room in their ghost cache",
        "self._stack.add_output(self.now, output_size)",
        "pass",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "an output's states take no room in its ghost cache",
        "len(output) + self._ends.checkpoint_size if",
        "len(output) if",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "outputs that the GPU restores score in full",
        "if on_gpu > part.output_begin:",
        "if False:",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "a rewritten output scores in a hybrid",
        "size * is_usable",
        "size",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "outputs stay given up although they pay",
        "None if drops else one.priority",
        "None",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "an engine takes a shared pool for its own",
        "min(max(self._capacity, stretch), self._shown)",
        "max(self._capacity, stretch)",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "a failed lookup shrinks a pool for long",
        "misses and misses[0][0] < distance",
        "False",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "reuse: a forgotten output leaves no remnant",
        "self._remnants.add(oldest.hashes[shared - 1], oldest.remnant(size, shared))",
        "pass",
        ("tests/unit/retention/test_reuse_limits.py::test_a_large_wave_keeps_its_outputs",),
    ),
    Mutant(
        "reuse: a forgotten prompt leaves no remnant",
        "self._remnants.add(key, Remnant(prompt.number, size, min(end, prompt.stored)))",
        "pass",
        (
            "tests/unit/retention/test_reuse_limits.py::test_forgotten_documents_count_against_their_outputs",
        ),
    ),
    Mutant(
        "reuse: a remnant stands only for itself",
        "max(one.size, (self._expired - came) / self._density)",
        "one.size",
        (
            "tests/unit/retention/test_reuse_limits.py::test_remnants_stand_for_all_that_was_forgotten",
        ),
    ),
    Mutant(
        "reuse: the credit fades with requests",
        "math.exp(-new / self._horizon.size)",
        "math.exp(-max(new / self._horizon.size, 1 / self._memory))",
        (
            "tests/unit/retention/test_reuse_limits.py::test_chats_keep_their_outputs_in_a_flood_of_tiny_requests",
        ),
    ),
    Mutant(
        "reuse: a huge pool keeps a huge debt",
        "max(0.0, -self._lead) / self._memory if output else 0",
        "0",
        (
            "tests/unit/retention/test_reuse_limits.py::test_a_huge_pool_pays_for_useless_outputs_only_for_a_while",
        ),
    ),
    Mutant(
        "reuse: a guessed size never lets outputs prove it wrong",
        "self._horizon.stretch(distance.with_outputs)",
        "pass",
        (
            "tests/unit/retention/test_reuse_limits.py::test_a_guessed_size_stretches_to_outputs_that_were_not_stored",
        ),
    ),
    Mutant(
        "reuse: a guessed size stretches although the pool misses",
        "if self._capacity < self._shown <= self._stretch:",
        "if False:",
        (
            "tests/unit/retention/test_reuse_limits.py::test_a_large_wave_stores_no_outputs_that_cannot_hit",
        ),
    ),
    Mutant(
        "reuse: failed lookups stop the storing of decode KV for good",
        "self._horizon.expire(self.now)",
        "pass",
        (
            "tests/unit/retention/test_reuse_limits.py::test_failed_lookups_stop_outputs_only_until_they_expire",
        ),
    ),
    Mutant(
        "reuse: priorities count in a pool that outlasts the memory",
        "self._trust * self._penalties",
        "self._penalties",
        (
            "tests/unit/retention/test_reuse_limits.py::test_priorities_are_those_of_lru_in_a_pool_that_outlasts_the_memory",
        ),
    ),
    Mutant(
        "reuse: a flood with one system prompt shortens the usual pause",
        " and not goes_on:",
        " and False:",
        (
            "tests/unit/retention/test_reuse_limits.py::test_a_flood_with_one_system_prompt_does_not_shorten_the_usual_pause",
        ),
    ),
    Mutant(
        "reuse: requests without a block age the model",
        "if not (hashes or output or other_size):",
        "if False:",
        (
            "tests/unit/retention/test_reuse_limits.py::test_requests_without_a_block_change_no_decision",
        ),
    ),
    Mutant(
        "reuse: a history that fades sooner than its pool calls prompts new",
        " and self._history.spans(samples)",
        "",
        (
            "tests/cases/test_capacity_misses.py::test_a_history_that_fades_sooner_than_its_pool_calls_no_prompt_new",
        ),
    ),
    Mutant(
        "decode KV: a limit on stores makes the pool seem small",
        "stored=min(store_end_tokens, ending.computed_tokens) /",
        "stored=ending.computed_tokens /",
        ("tests/cases/test_decode_kv.py",),
    ),
    Mutant(
        "decode KV: an aborted prompt makes the pool seem small",
        "stored=min(store_end_tokens, ending.computed_tokens) /",
        "stored=store_end_tokens /",
        ("tests/cases/test_decode_kv.py",),
    ),
    Mutant(
        "reusable KV: a pruned video is restored",
        "limit, cause = reusable, MissCause.NOT_REUSABLE",
        "pass",
        (f"{REUSABLE}::test_what_an_earlier_release_has_stored_of_a_video_is_not_restored",),
    ),
    Mutant(
        "reusable KV: a prompt without reusable KV counts as missed",
        "self.reusable.end_tokens(request) > 0",
        "True",
        (f"{REUSABLE}::test_several_items_restore_nothing_and_count_as_no_loss",),
    ),
    Mutant(
        "reusable KV: a prompt without reusable KV makes the pool seem small",
        "if is_reusable else request.num_tokens",
        "",
        (f"{REUSABLE}::test_several_items_restore_nothing_and_count_as_no_loss",),
    ),
    Mutant(
        "reusable KV: a video is stored after a sync load",
        "return min(end, self.reusable.end_tokens(request))",
        "return end",
        (f"{REUSABLE}::test_a_video_is_not_stored_after_a_load_within_the_step",),
    ),
    Mutant(
        "reusable KV: a video in a later piece is stored",
        "if event.reusable_tokens is not None:",
        "if False:",
        (f"{REUSABLE}::test_a_later_piece_of_a_streaming_prompt_may_bring_the_video",),
    ),
    Mutant(
        "streaming input: the hash of a replaced token stays",
        "del request.block_hashes[kept_tokens // unit_tokens :]",
        "pass",
        (f"{STREAMING}::test_both_ways_to_go_on_from_an_answer_get_right_kv",),
    ),
    Mutant(
        "streaming input: the KV of drafts counts for the next piece",
        "min(request.num_computed_tokens, kept_tokens)",
        "request.num_computed_tokens",
        (f"{STREAMING}::test_drafts_after_the_end_of_an_answer_leave_no_kv",),
    ),
    Mutant(
        "streaming input: a step under way spoils no state",
        "is_wrong = request.num_in_flight_tokens or (",
        "is_wrong = (",
        (f"{STREAMING}::test_only_a_prompt_with_a_wrong_state_goes_back_to_a_cached_one",),
    ),
    Mutant(
        "streaming input: drafts spoil no state",
        "has_drafter and request.num_output_tokens > 1",
        "False",
        (f"{STREAMING}::test_only_a_prompt_with_a_wrong_state_goes_back_to_a_cached_one",),
    ),
    Mutant(
        "streaming input: a prompt goes on from a wrong state",
        "        _preempt(scheduler, request)\n",
        "        pass\n",
        (f"{STREAMING}::test_a_hybrid_gives_right_tokens_to_each_piece_and_leaves_right_kv",),
    ),
    Mutant(
        "streaming input: the first runner keeps the block of a state",
        "output.preempted_req_ids.add(new.req_id)",
        "pass",
        (f"{STREAMING}::test_only_a_prompt_with_a_wrong_state_goes_back_to_a_cached_one",),
    ),
    Mutant(
        "streaming input: a later piece cannot forbid stores",
        "is_isolated(request) or request in",
        "request in",
        (f"{STREAMING}::test_from_a_piece_with_other_parameters_on_no_kv_reaches_others",),
    ),
    Mutant(
        "reusable KV: a lone image keeps vLLM's hashes",
        "_ALONE if self.is_alone else",
        "'' if self.is_alone else",
        (REUSABLE,),
    ),
    Mutant(
        "reusable KV: the hashes of a video do not name its sound",
        "own[index:end]",
        "own[index : index + 1]",
        (f"{REUSABLE}::test_a_video_with_another_sound_inside_hits_only_before_it",),
    ),
    Mutant(
        "reusable KV: a name counts in every engine",
        "self._secret if self._seen and",
        "'' if self._seen and",
        (f"{REUSABLE}::test_a_name_that_reaches_the_engine_counts_only_in_this_engine",),
    ),
    Mutant(
        "reusable KV: shifted blocks stay in vLLM's cache",
        "            give_own_salt(request)",
        "            request.cache_salt or give_own_salt(request)",
        (f"{REUSABLE}::test_no_other_request_finds_the_shifted_blocks_in_the_cache_of_vllm",),
    ),
    Mutant(
        "reusable KV: vLLM's own hit covers a pruned video",
        "_shortened(request, end_tokens(request))",
        "request",
        (f"{REUSABLE}::test_the_hit_in_the_cache_of_vllm_ends_before_the_video",),
    ),
    Mutant(
        "reusable KV: vLLM's own hit ends at an image's first token",
        "found[1] == fatal_tokens(request)",
        "False",
        (f"{REUSABLE}::test_no_hit_in_the_cache_of_vllm_ends_at_the_first_token_of_an_image",),
    ),
    Mutant(
        "media names: a name keeps the digest of its first content",
        "if items.get(index) is None:",
        "if items.get(index) is None or key in self._digests:",
        ("tests/cases/test_media_names.py",),
    ),
    Mutant(
        "media names: a name without data is unknown",
        "= self._digests.get(key)",
        "= None",
        ("tests/cases/test_media_names.py",),
    ),
    Mutant(
        "media names: a name that stays counts as a digest",
        "if _has_no_names.get():",
        "if True:",
        ("tests/cases/test_media_names.py",),
    ),
    Mutant(
        "tags: tenants share KV",
        "        hash_tags(request)\n",
        "",
        ("tests/cases/test_tenant_tags.py",),
    ),
    Mutant(
        "doubtful KV: a hit on it is stored",
        "if (begin := next(found, None)) is not None:",
        "if (begin := None) is not None:",
        ("tests/property/test_doubtful_loads.py",),
    ),
    Mutant(
        "doubtful KV: an earlier deferred store takes it",
        "self._driver.withdraw_stores(doubtful.is_in)",
        "pass",
        ("tests/cases/test_doubtful_kv.py",),
    ),
    Mutant(
        "doubtful KV: a subclass counts as exact",
        "kind.__module__.startswith(_OF_VLLM) and ",
        "",
        ("tests/cases/test_doubtful_kv.py",),
    ),
    Mutant(
        "releases: a nightly build counts as its last tag",
        "named is not None and named > NEWEST",
        "named is not None",
        ("tests/unit/connector/test_untagged_builds.py",),
    ),
    Mutant(
        "store limits: LMCache's request to skip is stored",
        'params.get("lmcache.skip_save")',
        "False",
        ("tests/cases/test_store_limits.py",),
    ),
    Mutant(
        "store limits: a block with tokens after the limit is stored",
        "limit - limit % self.copied_tokens",
        "limit",
        ("tests/cases/test_store_limits.py",),
    ),
    Mutant(
        "retries: a retry meets the aborted request",
        "known is not None and known.is_finished()",
        "False",
        ("tests/cases/test_retries.py",),
    ),
    Mutant(
        "an unknown cache manager is guessed",
        "scheduler.may_transfer and is_known",
        "scheduler.may_transfer",
        ("tests/cases/test_explained_misses.py::test_the_command_names_the_cause",),
    ),
    Mutant(
        "reusable KV: a video's start token is restored",
        "first.mm_position.offset - 1",
        "first.mm_position.offset",
        (f"{REUSABLE}::test_the_start_token_of_a_video_is_computed_with_it",),
    ),
    Mutant(
        "reusable KV: text before several images is restored",
        "if others:\n            #",
        "if False:\n            #",
        (f"{REUSABLE}::test_several_items_restore_nothing_and_count_as_no_loss",),
    ),
    Mutant(
        "reusable KV: a tall image is reusable",
        "self.follow_width and height > width",
        "False",
        (f"{REUSABLE}::test_one_image_is_reusable_if_both_layouts_agree",),
    ),
    Mutant(
        "reusable KV: a hit ends at an image's first token",
        "(hit.end_tokens, shared)",
        "(shared,)",
        (f"{REUSABLE}::test_umbp_lets_no_step_begin_at_the_first_token_of_an_image",),
    ),
    Mutant(
        "reusable KV: a step ends at an image's first token",
        "(hit.end_tokens, shared)",
        "(hit.end_tokens,)",
        (f"{REUSABLE}::test_umbp_lets_no_step_begin_at_the_first_token_of_an_image",),
    ),
    Mutant(
        "decode KV: a limit on loads makes the pool seem small",
        "if limits_loads(request):",
        "if False:",
        ("tests/cases/test_decode_kv.py",),
    ),
    Mutant(
        "outputs are stored although the pool loses prompts",
        "found=found / unit",
        "found=math.inf",
        ("tests/cases/test_decode_kv.py",),
    ),
    Mutant(
        "outputs that were given up rise with their request's last refresh",
        "ending = {one.run.number for one in started if one.run is not None}",
        "ending = set()",
        ("tests/cases/test_decode_kv.py",),
    ),
    Mutant(
        "vLLM does not hear how far the pool's attention reaches",
        "share_prefix(request, context.hit.shared_tokens)",
        "share_prefix(request, 0)",
        (CHECKPOINTS,),
    ),
    Mutant(
        "the pool gets every window",
        "*span, checkpoints=checkpoints)",
        "*span)",
        (CHECKPOINTS,),
    ),
    Mutant(
        "a preempted request leaves no window or state",
        "self._stores.store_victim()",
        "pass",
        (CHECKPOINTS,),
    ),
    Mutant(
        "a preempted request keeps the answer from before its last store",
        "self._storing.add(own)",
        "pass",
        (CHECKPOINTS,),
    ),
    Mutant(
        "an output leaves no window or state",
        "if end > resumed:",
        "if False:",
        (CHECKPOINTS,),
    ),
    Mutant(
        "an output's last state is keyed one hash block off",
        "request.block_hashes[end // self.hash_tokens - 1]",
        "request.block_hashes[end // self.hash_tokens - 2]",
        (CHECKPOINTS,),
    ),
    Mutant(
        "without full attention, nothing shows where prompts part",
        "return shared if shared > end_tokens else 0",
        "return 0",
        (CHECKPOINTS,),
    ),
    Mutant(
        "a preempted request's stores stay deferred",
        "if goes_on and lazy and",
        "if False and",
        (CHECKPOINTS,),
    ),
    Mutant(
        "umbp size counts the room of outputs that a full pool leaves out",
        "[wholes] if prompts == wholes else [wholes, prompts]",
        "[wholes]",
        ("tests/unit/sizing/test_hit_curve.py",),
    ),
    Mutant(
        "umbp size makes a pool exclusive for outputs that it does not store",
        "keeps_outputs=stored is wholes",
        "keeps_outputs=True",
        ("tests/unit/sizing/test_hit_curve.py",),
    ),
    Mutant(
        "a pause takes the last checkpoints of running requests",
        "if is_at_rest and self._has_unstored_checkpoints():",
        "if False:",
        ("tests/cases/test_pauses.py",),
    ),
    Mutant(
        "a prompt has a checkpoint only at its very end",
        "prompt_tokens - self.slack_tokens))",
        "prompt_tokens))",
        (CHECKPOINTS,),
    ),
    Mutant(
        "a document has no checkpoint before its question",
        "own.add(question)",
        "pass",
        (CHECKPOINTS,),
    ),
    Mutant(
        "each turn of an agent counts as a document",
        " and new * _PROMPT_TO_NEW >= prompt_tokens",
        "",
        (CHECKPOINTS,),
    ),
    Mutant(
        "a question gets a window beside recurrent state",
        "(self.in_documents and is_document)",
        "is_document",
        (CHECKPOINTS,),
    ),
    Mutant(
        "a document whose end is known counts as new",
        "known = max(shared, context.local_tokens",
        "known = max(context.local_tokens",
        (CHECKPOINTS,),
    ),
    Mutant(
        "an exclusive pool spends its room on questions",
        "with_question=not is_short",
        "with_question=True",
        (CHECKPOINTS,),
    ),
    Mutant(
        "a second question is never a capacity miss",
        "own = prompt_checkpoints(checkpoints, context)",
        "own = prompt_checkpoints(checkpoints, context, with_question=False)",
        (
            "tests/cases/test_capacity_misses.py"
            "::test_a_second_question_misses_what_a_pool_without_a_limit_restores",
        ),
    ),
    Mutant(
        "umbp size knows no checkpoints before questions",
        "question, fork}",
        "fork}",
        ("tests/unit/sizing/test_states.py",),
    ),
    Mutant(
        "umbp size gives a lost document no checkpoint before its question",
        "0 < question <= shared * size",
        "False",
        ("tests/unit/sizing/test_states.py",),
    ),
    Mutant(
        "the emptiest slab moves, whatever its objects' age",
        "self._policy.victims(), _OLDEST_MAX)",
        "self._policy.victims(), 0)",
        (MANAGER,),
    ),
    Mutant(
        "a waiting request refreshes all its earlier states",
        "mask[at] = left[row] >= 0 and",
        "mask[at] = True and",
        (MANAGER,),
    ),
    Mutant(
        "an open refill hides the losses of other prompts",
        "lease.request is not None:\n                at = slice(",
        "lease.source is not None:\n                at = slice(",
        (PREFIXES,),
    ),
    Mutant(
        "a late refresh gives up blocks that the GPU has lost",
        "self._gpu.still_deferred(hashes[slice(*bounds)], group)",
        "hashes[slice(*bounds)]",
        (
            "tests/cases/test_agent_waves.py::test_an_exclusive_pool_loses_no_prompt_whose_last_store_is_late",
        ),
    ),
    Mutant(
        "states count as if they grew with a conversation",
        "sum(rules.hash_tokens / one.block_tokens for one in full) or blocks_per_unit",
        "blocks_per_unit",
        (
            "tests/cases/test_agent_waves.py::test_a_pool_that_holds_all_live_agents_does_as_well_as_lru"
            "[hybrid with a long system prompt]",
        ),
    ),
    Mutant(
        "states and windows take no room in the pool",
        "other_size=others / self._unit",
        "other_size=0",
        (
            "tests/cases/test_agent_waves.py::test_a_pool_that_only_its_windows_make_too_small_loses_no_prompt",
        ),
    ),
    Mutant(
        "a prompt ages while the pool holds it",
        "arrived if generation == request.generation else now",
        "now",
        (PREFIXES,),
    ),
    Mutant(
        "sizing puts January before December in vLLM's log",
        "(year_s - skipped_s) * (value < first)",
        "0",
        ("tests/unit/sizing/test_line_times.py",),
    ),
    Mutant(
        "sizing orders equal times as the pods were printed",
        "for name in sorted(pods)",
        "for name in pods",
        ("tests/unit/sizing/test_line_times.py",),
    ),
    Mutant(
        "sizing trusts pods that follow each other without times",
        "        _check_ties(streams, values, notes)\n",
        "",
        ("tests/unit/sizing/test_line_times.py",),
    ),
    Mutant(
        "sizing counts a request that two files have twice",
        "earlier |= counts",
        "pass",
        ("tests/unit/sizing/test_several_files.py",),
    ),
    Mutant(
        "a default counts as not set although vLLM asks whether it is set",
        "if is_default and not is_read_directly(name):",
        "if is_default:",
        ("tests/unit/connector/identity/test_launchers.py",),
    ),
    Mutant(
        "an engine serves the old KV of an engine with other variables",
        "return guess if common(guess) == manifest else None",
        "return guess",
        ("tests/cases/test_launchers_disk.py",),
    ),
    Mutant(
        "a restart brings back another launcher's KV from before a reset",
        "served = [own] if table.has_ended_earlier(own) else [own, *earlier]",
        "served = [own, *earlier]",
        ("tests/cases/test_launchers_disk.py",),
    ),
    Mutant(
        "an earlier namespace is read in the engine's epoch, not in its own",
        "in_other_epoch(namespace, epochs[heir], epochs[own])",
        "namespace",
        ("tests/cases/test_launchers_disk.py",),
    ),
    Mutant(
        "a foreign scheduler loads although its steps may fail",
        "may_transfer=is_alone and not launch.has_fault_tolerance",
        "may_transfer=is_alone",
        (f"{FOREIGN}::test_no_load_builds_on_the_kv_of_a_failed_step",),
    ),
    Mutant(
        "a foreign scheduler loads beside another connector",
        "is_alone = not launch.has_other_connector",
        "is_alone = True",
        (f"{FOREIGN}::test_umbp_keeps_out_where_it_would_have_to_repair_the_scheduler",),
    ),
    Mutant(
        "a foreign scheduler that umbp cannot repair still stores",
        "attrs.evolve(self._options, store=False)",
        "self._options",
        (f"{FOREIGN}::test_umbp_keeps_out_where_it_would_have_to_repair_the_scheduler",),
    ),
    Mutant(
        "a foreign scheduler waits for a dropped step before it frees blocks",
        "scheduler.defer_block_free = False",
        "pass",
        (f"{FOREIGN}::test_a_failed_step_leaves_no_block_in_use",),
    ),
    Mutant(
        "a foreign scheduler gets a load that cannot fit beside a failed one",
        "if parks and any(map(_has_failed_load, self._unstarted)):",
        "if False:",
        (f"{FOREIGN}::test_an_urgent_request_does_not_wait_for_the_reserve_of_a_failed_load",),
    ),
    Mutant(
        "a foreign scheduler starts a request that umbp has told to wait",
        "if must_stop and self._scheduler.stop_admitting():",
        "if must_stop and self._scheduler.sees_queue and self._scheduler.stop_admitting():",
        (f"{FOREIGN}::test_a_request_that_reads_no_cache_leaves_a_load_its_blocks",),
    ),
    Mutant(
        "a foreign scheduler stays idle behind a slow load",
        "if queue.minds_loads:",
        "if queue.minds_loads and self._sees_batch:",
        (f"{FOREIGN}::test_a_slow_load_does_not_leave_the_engine_idle",),
    ),
    Mutant(
        "a foreign scheduler keeps the blocks of a step that only copies",
        "local_hits = drop_reservation = ",
        "local_hits = drop_reservation = free_copied = ",
        (
            "tests/cases/test_model_families.py::test_only_umbp_frees_the_blocks_of_a_step_that_only_copies",
        ),
    ),
    Mutant(
        "adapters: a write on the host is missed",
        "slot.is_due = True",
        "pass",
        (f"{WATCH_MACHINE}::test_a_written_adapter_shares_no_kv_with_another",),
    ),
    Mutant(
        "adapters: a slot gets the name of written tensors",
        "told[:_DIGITS] or ",
        "",
        (f"{WATCH_MACHINE}::test_a_written_adapter_shares_no_kv_with_another",),
    ),
    Mutant(
        "shared: a hidden folder counts as deleted",
        "elif not self._is_deleted():",
        "elif False:",
        (
            "tests/unit/backends/sharing/test_shared_volumes.py::test_a_folder_that_was_moved_away_is_not_taken_for_deleted",
        ),
    ),
    Mutant(
        "shared: a reset counts before its copy is synced",
        "always_writes=True",
        "always_writes=False",
        (
            "tests/unit/backends/sharing/test_shared_volumes.py::test_a_reset_fails_if_its_copy_is_only_in_the_page_cache",
        ),
    ),
    Mutant(
        "shared: a wait for a device counts as a hang",
        'is_starting or b"D" in states',
        "is_starting",
        (
            "tests/unit/backends/sharing/test_shared_hangs.py::test_a_wait_for_a_page_or_a_cpu_is_no_hang",
        ),
    ),
    Mutant(
        "shared: a long start counts as a hang",
        "is_starting=not self._opening.done()",
        "is_starting=False",
        (
            "tests/unit/backends/sharing/test_shared_hangs.py::test_a_long_start_a_stalled_disk_and_a_paused_host_end_no_server",
        ),
    ),
    Mutant(
        "shared: a stopped pool keeps its server alive",
        "                self._remove_departed()\n",
        "",
        (
            "tests/unit/backends/sharing/test_shared_hangs.py::test_a_server_ends_after_its_last_engine_although_a_pool_is_stopped",
        ),
    ),
    Mutant(
        "idle steps fill the queue of a paused GPU",
        " and (stores or not self._is_idle):",
        ":",
        ("tests/unit/connector/test_worker_stalls.py",),
    ),
    Mutant(
        "an overlapped load may wait for ever for a GPU that hangs",
        "self._limit_s if stall_limit_ms else math.inf",
        "math.inf",
        ("tests/unit/connector/test_worker_stalls.py",),
    ),
    Mutant(
        "a stall drops a load whose request would fail",
        "return job.is_essential and self._timeout_ms",
        "return False and self._timeout_ms",
        ("tests/unit/backends/test_job_runner.py",),
    ),
    Mutant(
        "a paused copy uses up a load's time for the disk",
        "give_up_s += time.monotonic() - begun_s",
        "pass",
        ("tests/unit/backends/host/test_host_pool.py",),
    ),
    Mutant(
        "a timeout_ms that is set no longer stops the engine",
        'None if "timeout_ms" in raw else STALL_LIMIT_MS',
        "STALL_LIMIT_MS",
        ("tests/unit/connector/test_config.py",),
    ),
    Mutant(
        "AMD: the limit leaves out ranks with the same KV",
        "engines * (site.kv_copies or site.rank_count)",
        "engines",
        (
            "tests/unit/backends/host/test_amd_driver.py::test_the_engine_warns_above_the_limit_and_advises_a_size_below",
        ),
    ),
    Mutant(
        "host memory: the memory of GPUs counts as host memory",
        "host, host_available = min(host, own[0]), min(host_available, own[1])",
        "pass",
        (
            "tests/unit/backends/host/test_gpu_nodes.py::test_only_the_cpus_memory_counts_whatever_a_container_hides",
        ),
    ),
    Mutant(
        "host memory: the free memory of GPUs is available",
        "min(host_available, own[1])",
        "host_available",
        (
            "tests/unit/backends/host/test_gpu_nodes.py::test_each_backend_refuses_a_pool_that_needs_the_gpus",
        ),
    ),
    Mutant(
        "host memory: CXL is the memory of a GPU",
        "others if is_coherent and not",
        "others if not",
        (
            "tests/unit/backends/host/test_gpu_nodes.py::test_cxl_and_the_hbm_of_a_cpu_are_host_memory",
        ),
    ),
    Mutant(
        "host memory: GPUs outside the container are host memory",
        "return named | others if",
        "return named if",
        (
            "tests/unit/backends/host/test_gpu_nodes.py::test_only_the_cpus_memory_counts_whatever_a_container_hides",
        ),
    ),
    Mutant(
        "host memory: a pool is interleaved over GPUs",
        'listed(self.usable or self.of_host) if self.of_gpus else "all"',
        '"all"',
        (
            "tests/unit/backends/host/test_gpu_nodes.py::test_the_doctor_interleaves_only_over_host_memory",
        ),
    ),
    Mutant(
        "host memory: huge pages on GPUs count",
        " - sum(_count(kind, node, root) for node in of_gpus)",
        "",
        (
            "tests/unit/backends/host/test_gpu_nodes.py::test_huge_pages_on_gpus_neither_count_nor_are_advised",
        ),
    ),
    Mutant(
        "host memory: an integrated GPU's planned cache is free",
        "memory.after_gpu_takes(cache_bytes)",
        "memory",
        ("tests/unit/connector/test_integrated_gpu.py::test_a_pool_leaves_vllm_its_planned_cache",),
    ),
    Mutant(
        "host memory: an integrated GPU's cache counts twice",
        "0 if extensible is None else extensible.physical_bytes",
        "0",
        (
            "tests/unit/connector/test_integrated_gpu.py::test_neither_does_the_part_of_the_cache_that_vllm_has",
        ),
    ),
    Mutant(
        "host memory: an integrated GPU's cache counts against a container",
        "max(self.host_available_bytes - size_bytes, 0)",
        "max(self.available_bytes - size_bytes, 0)",
        (
            "tests/unit/connector/test_integrated_gpu.py::test_the_cache_does_not_count_against_a_container_s_limit",
        ),
    ),
    Mutant(
        "host memory: an engine without a size takes the share of all GPUs",
        "min(taken / gpus, Fraction(1))",
        "Fraction(1)",
        ("tests/unit/machine/test_chosen_size.py",),
    ),
    Mutant(
        "host memory: a container that sees one GPU takes the whole host",
        "return share(int(count)), share(",
        "return share(usable or count), share(",
        ("tests/unit/machine/test_chosen_size.py",),
    ),
    Mutant(
        "host memory: each NVIDIA GPU maps the pools of all ranks",
        "gpu_count * mmap.PAGESIZE",
        "mmap.PAGESIZE",
        ("tests/unit/doctor/test_nvidia_tables.py::test_both_count_what_one_rank_page_locks",),
    ),
    Mutant(
        "host memory: a lower share of the GPU leaves no room for page tables",
        "if tables > headroom:",
        "if True:",
        (
            "tests/unit/doctor/test_nvidia_tables.py::test_the_advised_share_ends_the_warning_and_a_larger_one_does_not",
        ),
    ),
    Mutant(
        "bulk: a store evicts all victims of a slab",
        "del some[max(1, missing) :]",
        "pass",
        (BULK_WORK,),
    ),
    Mutant(
        "bulk: a slab keeps the offsets of its last class",
        "offset_of[slot] = offset",
        "pass",
        (BULK_WORK,),
    ),
    Mutant(
        "bulk: a run never ends between two pieces",
        "numbers[at - 1 : at + PIECE]",
        "numbers[at - 1 : at + PIECE - 1]",
        (BULK_WORK,),
    ),
    Mutant(
        "bulk: a batch loses the victims before an ancestor",
        "yield batch[begin:at]",
        "pass",
        (BULK_WORK,),
    ),
    Mutant(
        "bulk: the policy hears of slots that were dropped",
        "transfer.chain_slots = [None] * len(transfer.chains)",
        "pass",
        (BULK_WORK,),
    ),
    Mutant(
        "bulk: a slot that a chain names twice is linked twice",
        "len(distinct := set(slots)) < len(slots)",
        "not (distinct := set(slots))",
        (BULK_WORK,),
    ),
    Mutant(
        "bulk: a store gives up the GIL",
        "_OBJECT_PIECE: Final = 127",
        "_OBJECT_PIECE: Final = 500",
        (BULK_WORK,),
    ),
    Mutant(
        "GPU: each copier takes new streams",
        "if key not in _taken:",
        "if True:",
        (STREAMS,),
    ),
    Mutant(
        "GPU: copies on ROCm share the model's queues",
        "if has_priority or is_rocm():",
        "if has_priority:",
        (STREAMS,),
    ),
    Mutant(
        "GPU: a thread does not wait for its work on a shared stream",
        "self.record_event().synchronize()",
        "pass",
        (STREAMS,),
    ),
    Mutant(
        "GPU: a thread waits for the later work of others",
        "traceback)\n        if self._has_other_users:",
        "traceback)\n        if False:",
        (STREAMS,),
    ),
    Mutant(
        "GPU: a thread waits only for its earlier work on a shared stream",
        "        self._end = None\n        self._stream.__enter__()",
        "        self._stream.__enter__()",
        (f"{BOUNCED}::test_a_slot_is_used_again_only_when_the_device_and_mori_have_left_it",),
    ),
    Mutant(
        "GPU: loads queue behind stores",
        "self._stores if into_pool else self._loads",
        "self._loads",
        (STREAMS,),
    ),
    Mutant(
        "GPU: a long load fills the streams that it shares",
        "queued.popleft().synchronize()",
        "queued.popleft()",
        (STREAMS,),
    ),
    Mutant(
        "Linux: a preferred node limits a pool as a binding does",
        'chosen if mode == "bind" else None',
        "chosen or None",
        ("tests/unit/backends/host/test_memory_ceilings.py",),
    ),
    Mutant(
        "Linux: huge pages count against every memory limit",
        " if cgroups.counts_huge_pages(root) else None",
        "",
        ("tests/unit/backends/host/test_memory_ceilings.py",),
    ),
    Mutant(
        "Linux: a server's memory limit stops an engine that joins it",
        '"" if may_have_them else shortage_of_memory',
        "shortage_of_memory",
        ("tests/unit/backends/host/test_memory_ceilings.py",),
    ),
    Mutant(
        "Linux: the engines of a shared pool each take only a part of it",
        "takers = site.local_ranks  #",
        "takers = len(nodes)  #",
        ("tests/cases/test_bound_workers.py",),
    ),
    Mutant(
        "tiers: a disk that is slow to read keeps the pool from being exclusive",
        "ratio = 0.0 if self.is_disk_slow else min(",
        "ratio = min(",
        ("tests/cases/test_disk_adds_capacity.py",),
    ),
    Mutant(
        "disk: a pool fills its volume",
        "max(left - free_share * total, ",
        "max(left, ",
        ("tests/unit/backends/cache/disk/test_disk_space.py",),
    ),
    Mutant(
        "disk: an idle pool gives no space back",
        "            store.shrink()\n",
        "",
        ("tests/unit/backends/cache/disk/test_disk_space.py",),
    ),
    Mutant(
        "disk: a disk that has filled its volume shrinks as it opens",
        "        self._forgive(share)\n        self.allow(",
        "        self.allow(",
        ("tests/unit/backends/cache/disk/test_disk_space.py",),
    ),
    Mutant(
        "disk: a restart renews the write budget",
        "            self._ledger = found\n",
        "",
        ("tests/unit/backends/cache/disk/test_disk_budget.py",),
    ),
    Mutant(
        "disk: a clock that jumps renews the write budget",
        "if self._age_at_boot_s is None:",
        "if True:",
        ("tests/unit/backends/cache/disk/test_disk_budget.py",),
    ),
    Mutant(
        "tiers: a disk that is slow to read gets new prompts late",
        " and not is_written",
        "",
        ("tests/cases/test_disk_adds_capacity.py",),
    ),
    Mutant(
        "tiers: new blocks that the disk has keep their room in a small pool",
        "retention.stored(lease.request, lease.parts)",
        "pass",
        ("tests/cases/test_disk_adds_capacity.py",),
    ),
    Mutant(
        "tiers: the last stores evict each other unwritten",
        "            self._wait_at_shutdown()\n",
        "",
        ("tests/cases/test_disk_adds_capacity.py",),
    ),
    Mutant(
        "tiers: a disk that is behind counts as reliable",
        "self._is_read_only or self._writer.backlog.is_behind",
        "self._is_read_only",
        ("tests/cases/test_disk_adds_capacity.py",),
    ),
    Mutant(
        "tiers: the pool is exclusive above a disk that keeps up",
        " and not self.is_covered_by(disk_size)",
        "",
        ("tests/cases/test_disk_adds_capacity.py",),
    ),
    Mutant(
        "tiers: host memory drops a prompt before the disk has had time for it",
        "self._host.note_unwritten(missing)",
        "pass",
        ("tests/unit/backends/cache/disk/test_disk_priorities.py",),
    ),
    Mutant(
        "tiers: host memory keeps unwritten prompts for a disk that is behind",
        "self._has_lost |= bool(missing)",
        "pass",
        ("tests/unit/backends/cache/disk/test_disk_priorities.py",),
    ),
    Mutant(
        "tiers: host memory keeps a prompt of low priority after the disk has it",
        "self._host.forget_unwritten(chain.keys[:done])",
        "pass",
        ("tests/unit/backends/cache/disk/test_disk_priorities.py",),
    ),
    Mutant(
        "tiers: decode KV that umbp gives up counts as used on the disk",
        "prefix.use is PrefixUse.SPARE and not prefix.prefix_id",
        "False",
        ("tests/unit/backends/cache/disk/test_disk_priorities.py",),
    ),
    Mutant(
        "tiers: a disk that is slow to read hides what host memory has lost",
        "request.generation, self.policy.is_disk_slow",
        "request.generation, False",
        ("tests/cases/test_disk_adds_capacity.py",),
    ),
    Mutant(
        "tiers: a hybrid's useless beginning stays held above any disk",
        "is_all=not needs_tier",
        "is_all=False",
        ("tests/unit/backends/cache/disk/test_disk_priorities.py",),
    ),
    Mutant(
        "tiers: a hybrid's beginning is not held although the disk has its end",
        "is_all=not needs_tier",
        "is_all=True",
        ("tests/unit/backends/cache/disk/test_disk_priorities.py",),
    ),
    Mutant(
        "tiers: a disk that is behind counts as room for decode KV",
        "self._horizon.set_capacity(max(self._pool_size, disk_size))",
        "pass",
        ("tests/unit/retention/test_ghost_caches.py",),
    ),
    Mutant(
        "explain: a failed load reads as a hit",
        "last.hit_end_tokens, last.why, last.cause = row.hit_end_tokens, row.why, row.cause",
        "pass",
        ("tests/cases/test_explained_misses.py",),
    ),
    Mutant(
        "explain: a failed store counts as an eviction",
        " and not has_dropped",
        "",
        ("tests/cases/test_explained_misses.py",),
    ),
    Mutant(
        "explain: a prefix that the history cannot know was never stored",
        "capacity_misses.sees_all() and ",
        "",
        ("tests/cases/test_explained_misses.py",),
    ),
    Mutant(
        "retention: a refill may store what its request must not",
        "min(proposal.end_tokens, self._core.refill_tokens(request))",
        "proposal.end_tokens",
        ("tests/property/test_retention.py",),
    ),
    Mutant(
        "retention: a deferred store needs no permit",
        "if self._lazy is None or not self._core.may_store_again(request):",
        "if self._lazy is None:",
        ("tests/property/test_retention.py",),
    ),
    Mutant(
        "retention: an error stops the engine",
        "            link.note_error(error)\n",
        "            raise\n",
        ("tests/property/test_retention.py",),
    ),
    Mutant(
        "retention: a request that never ran keeps its record",
        "if record.run is None:\n            del",
        "if False:\n            del",
        ("tests/property/test_retention.py",),
    ),
    Mutant(
        "retention: a request from before a reset is refreshed",
        "_STARTED if request.epoch == core.epoch else Phase.OUTDATED",
        "_STARTED",
        ("tests/unit/fsm/test_notices.py",),
    ),
    Mutant(
        "retention: the digest misses a priority",
        "[self._with_numbers(plan) for plan in message.refreshes],",
        "[],",
        ("tests/soak/test_digest.py",),
    ),
    Mutant(
        "an old trace is held against the core",
        'line["umbp_trace"] < FORMAT',
        "False",
        ("tests/unit/compat/test_old_traces.py",),
    ),
    Mutant(
        "an old trace shows today's waits",
        'if line["event"] == "AdmissionAsked" and transitions and',
        "if False and transitions and",
        ("tests/unit/compat/test_old_traces.py",),
    ),
    Mutant(
        "the store: a block's checksum is not compared",
        "if checksum(key, piece[at : at + size]) != piece[at + size : at + step]:",
        "if False:",
        (f"{STORE}::test_a_harmed_pack_is_a_miss_until_a_host_has_computed_it_again",),
    ),
    Mutant(
        "the store: a short pack counts as read",
        "if done < len(chain.keys):",
        "if False:",
        (f"{STORE}::test_a_harmed_pack_is_a_miss_until_a_host_has_computed_it_again",),
    ),
    Mutant(
        "the store: blocks of a failed load count as present",
        "self._parts.listing.hide({one.path for one in ranges})",
        "pass",
        (f"{STORE}::test_a_harmed_pack_is_a_miss_until_a_host_has_computed_it_again",),
    ),
    Mutant(
        "the store: a pool that is cut off keeps finding blocks",
        "in self.scopes and not self.is_late",
        "in self.scopes",
        (f"{STORE}::test_a_pool_that_cannot_read_the_epoch_hides_the_store",),
    ),
    Mutant(
        "the store: any old file is deleted",
        "path < old and packs.is_unfinished(path)",
        "path < old",
        (f"{STORE}::test_what_nobody_has_used_for_a_week_is_deleted_and_no_file_of_the_user",),
    ),
    Mutant(
        "the store: packs in use are not renewed",
        'if "" < one <= last_old and',
        "if False and",
        (f"{STORE}::test_two_hosts_stay_below_the_capacity_and_keep_the_prompt_in_use",),
    ),
    Mutant(
        "the store: a host stamps packs by its own clock alone",
        "return wall_ms + lead_ms",
        "return wall_ms",
        (f"{STORE}::test_hosts_whose_clocks_differ_find_each_others_packs",),
    ),
    Mutant(
        "the store: a late pack is never listed",
        "self._swept_ms - _RECENT_MS",
        "self._swept_ms",
        (f"{STORE}::test_a_pack_that_a_listing_shows_late_is_found",),
    ),
    Mutant(
        "the store: one sample switches it off",
        "(*self._samples[-1:], rate) if rate",
        "(rate, rate) if rate",
        (f"{STORE}::test_one_slow_sample_does_not_switch_a_store_off",),
    ),
    Mutant(
        "the store: it is read ahead although it is too slow",
        "[False] * len(keys) if self._pace.is_too_slow else self.contains(keys)",
        "self.contains(keys)",
        (f"{STORE}::test_a_store_that_is_too_slow_is_left_alone_until_it_is_fast",),
    ),
    Mutant(
        "the store: a reset waits for no engine",
        "if self._tokens.isdisjoint(one.tokens)]",
        "if False]",
        (f"{STORE_RESETS}::test_a_reset_names_a_host_that_is_cut_off_and_reaches_it_later",),
    ),
    Mutant(
        "the store: a reset does not wait for engines without a record",
        "self._written_s + LATE_S - time.monotonic()",
        "0.0",
        (f"{STORE_RESETS}::test_a_host_that_no_listing_shows_has_the_reset_all_the_same",),
    ),
    Mutant(
        "the store: a token that comes back is used",
        "self._ended |= set(self._tokens) - set(tokens)",
        "pass",
        (f"{STORE_RESETS}::test_no_harm_to_a_token_brings_an_ended_epoch_back",),
    ),
    Mutant(
        "the store: a failed reset is forgotten",
        "self._must_reset |= self._user.take_reset()",
        "self._must_reset = self._user.take_reset()",
        (f"{STORE_RESETS}::test_so_is_the_reset_of_a_host_that_has_never_reached_the_store",),
    ),
    Mutant(
        "the store: a server confirms a reset before its engines",
        "return None\n        return any(one.keeps_kv",
        "followers = set()\n        return any(one.keeps_kv",
        (f"{STORE_RESETS}::test_a_server_confirms_a_reset_only_after_its_engines",),
    ),
    Mutant(
        "the store: a warm-up request makes a replica read everything",
        "if prefill.is_settled or not tokens_per_s:",
        "if prefill.is_known or not tokens_per_s:",
        (f"{NEW_REPLICAS}::test_the_speed_of_earlier_replicas_decides",),
    ),
    Mutant(
        "the store: packs that no sample can read count as present",
        "self._listing.hide(one.path for one in largest)",
        "pass",
        (f"{STORE}::test_a_new_host_replaces_the_packs_of_a_harmed_store",),
    ),
    Mutant(
        "a busy engine gives a slow disk any backlog",
        "coming if end_s <= self.longest_s else 0.0",
        "coming",
        ("tests/unit/fsm/test_disk_reads.py",),
    ),
)
