# SPDX-License-Identifier: Apache-2.0
"""Scenarios that ``make soak`` has shrunk. Paste a new one here, name it after its rule, and give
it a mutant that takes its fix out.
"""

import pytest
from bare_scheduler import BareScheduler
from soak.engine import ScenarioEngine, open_world
from soak.models import model_of
from soak.promises import NoIdling
from soak.runner import calm_down, check
from soak.scenario import Scenario
from soak.traffic import Traffic

from lab.releases import hybrid_may_run_ahead, vllm_is_before
from lab.sim.faults import TransferFault
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from umbp.fsm import Wait

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_simulation")]
compares = pytest.mark.skipif(vllm_is_before(0, 35), reason="the measures model the queue of 0.35")


def test_a_limit_on_stores_ends_at_a_whole_attention_block():
    scenario = Scenario(
        options=EngineOptions(kind=ModelKind.HYBRID),
        features="some_unstored",
        seed=942711000496,
        actions="add:110711 chat:684009",
    )
    check(scenario)


@pytest.mark.skipif(vllm_is_before(0, 35), reason="a drafter has its own window since 0.35")
def test_a_hit_before_a_pruned_video_needs_no_window_of_the_drafter():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.WINDOW, num_blocks=54, has_draft_window=True, prunes_videos=True
        ),
        seed=618571000066,
        actions="add:1027777 add:973212 add:447896 add:340426",
    )
    check(scenario)


def test_no_block_is_copied_before_it_is_filled():
    scenario = Scenario(
        options=EngineOptions(kind=ModelKind.HYBRID),
        seed=16,
        actions="add:639563 add:1046445",
    )
    check(scenario)


def test_no_block_is_read_whose_request_was_preempted_as_it_was_planned():
    scenario = Scenario(
        options=EngineOptions(
            num_blocks=38, lookup_async=True, has_priorities=True, chunk_tokens=16
        ),
        features="trickles rising_priorities",
        seed=7000133,
        actions="trickle:612013",
    )
    check(scenario)


def test_a_deferred_store_takes_no_block_that_a_failed_step_has_filled_again():
    scenario = Scenario(
        options=EngineOptions(
            async_scheduling=True,
            num_blocks=27,
            lazy_offload=True,
            max_tokens=64,
            kv_role="kv_producer",
            enable_lookup=False,
        ),
        features="aborts failed_steps squeezes",
        actions="refill:0",
    )
    check(scenario)


def test_real_pools_serve_a_pipeline():
    pool = (("total_capacity_bytes", 1 << 20), ("disk_capacity_bytes", 1 << 23))
    limits = {"timeout_ms": 20_000, "lookup_timeout_ms": 20_000}
    scenario = Scenario(
        options=EngineOptions(pp_size=2, max_tokens=64, real_pool=pool, **limits),
        features="forgetting",
        actions="add:12 step:3 restore:6",
    )
    assert check(scenario).counters["lookups"] == 2


@pytest.mark.skipif(not hybrid_may_run_ahead(), reason="umbp refuses this engine on vLLM 0.31")
def test_a_request_that_preempts_itself_for_ever_in_vllm_alone_is_no_finding():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            ranks=2,
            context_ranks=2,
            async_scheduling=True,
            num_blocks=9,
            max_tokens=64,
            match_unit=4,
            kv_role="kv_producer",
            enable_lookup=False,
        ),
        copy_s=0.003,
        arrival_s=0.003,
        features="endless_clients some_uncached",
        seed=20992,
        actions="clients:99234",
    )
    check(scenario)


def test_a_state_of_another_connector_is_stored_after_a_wait_for_room():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            num_blocks=16,
            max_tokens=64,
            sibling=Sibling(fail_percent=0),
            match_unit=4,
        ),
        copy_s=0.003,
        arrival_s=0,
        features="trickles some_uncached",
        seed=1,
        actions="trickle:593126 forget:903011",
    )
    check(scenario)


def test_a_long_block_is_stored_however_low_the_limit_on_pins():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            ranks=2,
            context_ranks=2,
            num_blocks=15,
            timeout_ms=40000,
            max_pinned_percent=10,
        ),
        step_s=1.0,
        features="forgetting short_memory",
        actions="add:656772",
    )
    check(scenario)


def test_two_states_of_one_step_are_stored_although_they_exceed_the_limit_on_pins():
    sizes = {"num_blocks": 16, "max_tokens": 64, "step_tokens": 64, "max_pinned_percent": 25}
    scenario = Scenario(
        options=EngineOptions(kind=ModelKind.HYBRID, **sizes),
        copy_s=0.003,
        arrival_s=0.003,
        features="forgetting short_memory",
        actions="add:58",
    )
    check(scenario)


def test_a_window_of_another_connector_is_stored_behind_many_tokens_without_blocks():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.SLIDING,
            max_pinned_percent=25,
            sibling=Sibling(load_async=False, fail_percent=0),
        ),
        copy_s=0.003,
        arrival_s=0,
        seed=13002399,
        actions="forget:781787 forget:510478",
    )
    check(scenario)


@compares
def test_a_load_keeps_its_sequence_slot_while_its_lora_slot_is_lent():
    scenario = Scenario(
        options=EngineOptions(kind=ModelKind.HYBRID, max_requests=2, max_loras=1),
        adapters=3,
        seed=524965000091,
        traffic=Traffic(load_steps=12, requests=40, stored_percent=70),
    )
    check(scenario)


def test_a_state_is_stored_in_the_step_that_reports_the_end_of_a_request_with_the_same_id():
    scenario = Scenario(
        options=EngineOptions(kind=ModelKind.HYBRID, has_priorities=True),
        copy_s=0.003,
        arrival_s=0.003,
        features="aborts reused_ids rising_priorities",
        seed=311155004404,
        actions="forget:52057 abort:99695 reuse_id:457300",
    )
    check(scenario)


@pytest.mark.parametrize("short_prompts", [0, 1])
def test_loads_of_another_connector_that_block_each_other_are_no_finding(short_prompts):
    sibling = Sibling(is_first=True, load_percent=100, fail_percent=0)
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.WINDOW, num_blocks=24, max_tokens=64, step_tokens=8, sibling=sibling
        )
    )
    engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
    engine.add(list(range(37)), 1)
    engine.add(list(range(100, 132)), 1)
    engine.watchers.append(NoIdling(engine))
    for _ in range(4):
        engine.step()
    for _ in range(short_prompts):  # It fits, but vLLM stops at a load that lacks room.
        engine.add([200], 1)
    calm_down(engine)
    assert engine.vllm_hangs


def test_loads_with_a_window_block_each_other_without_umbp():
    options = EngineOptions(
        kind=ModelKind.WINDOW, num_blocks=25, max_tokens=64, step_tokens=8, margin_tokens=3
    )
    vllm = BareScheduler(sim_model(options), has_connector=True)
    hits = vllm.scheduler.connector.hits = {"first": 28, "second": 32}
    requests = [vllm.add("first", range(35)), vllm.add("second", range(100, 135))]
    vllm.step()
    mended = "vLLM has mended this: remove it from docs/models.md and from soak/alone.py"
    assert all(one.num_computed_tokens for one in requests), mended
    vllm.step(loaded=hits)
    vllm.add("short", [200])
    assert not any(vllm.step().num_scheduled_tokens for _ in range(4)), mended


@compares
def test_a_hybrid_that_only_stores_may_compute_its_system_prompt_twice():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            step_tokens=33,
            transfer_polling=True,
            kv_role="kv_producer",
            enable_lookup=False,
        ),
        step_s=1.0,
        lookup_s=0.008,
        seed=674320009211,
        traffic=Traffic(
            room=1,
            load_steps=3,
            requests=40,
            system_tokens=160,
            burst=5,
            pause_steps=15,
        ),
    )
    check(scenario)


def test_a_request_whose_hit_is_evicted_while_it_waits_still_has_something_to_load():
    scenario = Scenario(
        options=EngineOptions(
            ranks=4,
            context_ranks=2,
            hosts=2,
            lookup_async=True,
            save_decode_cache=True,
            max_tokens=64,
            step_tokens=64,
            load_overlap=True,
            chunk_tokens=8,
            max_loras=1,
        ),
        adapters=3,
        copy_s=0.003,
        features=(
            "aborts bursts trickles one_token_answers some_unstored some_unloaded evictions late "
            "partial"
        ),
        seed=674320010414,
        actions=(
            "burst:800889 forget:836227 add:144847 step:194512 abort:99168 restore:310357 "
            "step:407602 burst:605431 stores:701941 add:880457 stores:359401 step:81994 "
            "add:1041860 abort:697984 trickle:650300 step:412281 stores:663024 abort:509911 "
            "forget:769887 burst:956196 step:1038945 step:517996 add:367120 restore:939664 "
            "forget:65380 add:370784 wait:326316 stores:276746 abort:98913 add:575916 step:719859 "
            "add:756171 add:525705 step:751048 abort:705390 add:616572 stores:126033 forget:176305 "
            "stores:293490 trickle:894284 evict:716579 evictions:354377 restore:620385 step:985189 "
            "step:910256 restore:964936 trickle:840864 step:370713 trickle:367859 step:904650 "
            "abort:661793 abort:79645 step:949401 add:104241 loads:68428 burst:94320 "
            "trickle:841040 add:1022169 step:836441 trickle:1023795"
        ),
    )
    check(scenario)


@compares
def test_a_block_that_the_same_step_evicts_and_fills_again_does_not_count_as_kept():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID, step_tokens=96, max_loras=2, enable_lookup=False
        ),
        adapters=3,
        seed=546001003127,
        traffic=Traffic(room=1, system_tokens=160),
    )
    check(scenario)


@compares
def test_a_cached_block_before_the_window_does_not_count_as_loaded_again():
    scenario = Scenario(
        options=EngineOptions(kind=ModelKind.SLIDING, hash_lookahead_tokens=1),
        seed=1,
        traffic=Traffic(system_tokens=16, stored_percent=70),
    )
    check(scenario)


def test_no_request_passes_an_uncached_one_that_waits_for_a_store():
    scenario = Scenario(options=EngineOptions(num_blocks=25, max_tokens=64, lazy_offload=True))
    engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
    for first in range(0, 240, 20):
        engine.add(list(range(first, first + 17)), 1)
        engine.drain()
    engine.plan(loads=(TransferFault.HELD,), stores=(TransferFault.HELD,))
    engine.watchers.append(NoIdling(engine))
    engine.add(list(range(17)), 1)
    engine.add(list(range(300, 344)), 1)  # The free blocks that it leaves are not stored yet.
    for _ in range(3):
        engine.step()
    uncached = engine.add(list(range(350, 380)), 1, sampling={"skip_reading_prefix_cache": True})
    short = engine.add([400], 1)
    for _ in range(80):
        engine.step()
    core = engine.connector.scheduler_side.core
    assert core.parked_loads
    assert core.requests[uncached.request_id].wait is Wait.STORE
    assert core.requests[short.request_id].wait is Wait.TURN
    calm_down(engine)


def test_vllm_alone_takes_over_a_preempted_request_with_a_part_of_its_answer():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            num_blocks=19,
            step_tokens=33,
            has_priorities=True,
        ),
        features="trickles rising_priorities most_unstored",
        seed=955026000061,
        actions="trickle:684364",
    )
    check(scenario)


def test_a_load_may_begin_behind_the_blocks_of_a_load_that_then_fails():
    scenario = Scenario(
        options=EngineOptions(
            num_blocks=64,
            step_tokens=128,
            sibling=Sibling(is_first=True, load_async=False, fail_percent=100),
        ),
        features="forgetting",
        seed=699,
        actions=(
            "add:1014233 step:844310 add:663809 add:564325 add:398250 step:152126 add:930247 "
            "add:549420 step:924175 add:840446 restore:832585 add:575824 add:247604 add:362153 "
            "add:199713"
        ),
    )
    check(scenario)


@compares
def test_a_request_that_has_waited_for_room_holds_up_no_other_while_it_lacks_a_slot():
    scenario = Scenario(
        options=EngineOptions(save_decode_cache=True, max_loras=2),
        adapters=8,
        seed=397245003827,
        traffic=Traffic(room=4, requests=40),
    )
    check(scenario)


@compares
def test_a_sequence_slot_is_not_idle_for_a_request_that_the_step_has_no_tokens_for():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.SLIDING,
            step_tokens=64,
            max_requests=32,
            has_priorities=True,
        ),
        seed=1,
        traffic=Traffic(requests=40, system_tokens=160, stored_percent=30),
    )
    check(scenario)


@pytest.mark.skipif(vllm_is_before(0, 36), reason="it needs the prefill checkpoints of vLLM 0.36")
def test_no_request_takes_the_blocks_for_which_a_running_one_waits():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            num_blocks=20,
            max_tokens=64,
            step_tokens=96,
            has_priorities=True,
            checkpoint_tokens=4,
        ),
        copy_s=0.003,
        features="long_answers some_unstored some_uncached",
        seed=910136,
        actions=(
            "add:473543 step:693491 add:699576 step:577746 add:162261 add:929659 add:95818 "
            "add:122270 step:553863 add:744716 restore:829208 restore:211438 step:911711 "
            "restore:287492"
        ),
    )
    assert not check(scenario).vllm_hangs


@pytest.mark.skipif(vllm_is_before(0, 36), reason="it needs the prefill checkpoints of vLLM 0.36")
def test_a_request_waits_only_once_for_a_store_whose_room_others_take():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            ranks=2,
            num_blocks=33,
            max_pinned_percent=25,
            serialize=True,
            has_priorities=True,
            max_loras=1,
            checkpoint_tokens=1,
        ),
        adapters=8,
        arrival_s=0,
        lookup_s=0.002,
        features="aborts bursts rising_priorities some_unloaded exclusive_pool left",
        seed=29089000164,
        actions=(
            "forget:776568 add:218225 reuse_id:357316 lookups:753324 reuse_id:603733 step:1031025 "
            "restore:665589 restore:846858 forget:92577 add:291583 add:894545 loads:293348 "
            "burst:687732 abort:1047124 loads:720361 add:567429 add:377615 evictions:124065 "
            "add:974203 add:74176 stores:850916 add:319395 loads:5551 add:902943 add:901142 "
            "forget:703815 abort:129840 wait:258156 add:718029 forget:974294 add:882388 "
            "abort:988523 evictions:407970 add:654725 stores:6251 add:801100 add:63175 add:562550 "
            "add:929902 forget:826019 loads:827079 stores:848780 add:919974 restore:386621 "
            "add:127068 loads:499052 add:174744 forget:1027542 step:281741 add:507240 abort:232847 "
            "step:391245 lookups:456629 add:495940 restore:488414 add:335793 add:860243 add:735772 "
            "add:1039937 add:703064 burst:640438 add:936529 forget:772833 add:43373 step:716388 "
            "add:197645 add:687532 add:249313 lookups:822764 restore:375349 add:308487 "
            "evictions:249561 loads:274242"
        ),
    )
    check(scenario)


@pytest.mark.skipif(vllm_is_before(0, 36), reason="vLLM aligns no chunks")
def test_no_restore_ends_where_vllm_finds_no_next_chunk():
    scenario = Scenario(
        options=EngineOptions(
            kind=ModelKind.HYBRID,
            lookup_async=True,
            hash_lookahead_tokens=3,
            checkpoint_tokens=2,
            aligned_tokens=2,
        ),
        features="bursts some_unloaded",
        seed=344461000680,
        actions=(
            "add:914316 step:777770 add:445514 forget:945636 step:774831 burst:460176 "
            "forget:739638 burst:702364 forget:252745 burst:914592"
        ),
    )
    check(scenario)


@pytest.mark.skipif(vllm_is_before(0, 36), reason="vLLM aligns no chunks")
def test_no_restore_ends_earlier_in_that_block_either():
    options = EngineOptions(
        kind=ModelKind.HYBRID, hash_lookahead_tokens=3, checkpoint_tokens=2, aligned_tokens=2
    )
    assert check(Scenario(options=options, seed=1, traffic=Traffic())) is None


def test_events_withdraw_the_blocks_that_failed_to_load_on_each_rank():
    scenario = Scenario(
        options=EngineOptions(ranks=2, num_blocks=40, has_kv_events=True),
        copy_s=0.003,
        features="forgetting partial",
        actions="round_trip:1 loads:12 restore:6",
    )
    assert check(scenario).counters["loads_failed"]


def test_a_failed_load_from_before_a_reset_withdraws_no_block():
    scenario = Scenario(
        options=EngineOptions(max_tokens=64, has_kv_events=True),
        pool_objects=24,
        features="forgetting resets late",
        actions=(
            "add:154255 step:131326 step:188253 step:636143 restore:796333 add:219822 "
            "restore:666364"
        ),
    )
    check(scenario)


def test_events_announce_a_deferred_store_that_has_outlasted_its_hashes_in_vllm():
    scenario = Scenario(
        options=EngineOptions(max_tokens=64, has_kv_events=True),
        features="failed_steps squeezes exclusive_pool held",
        seed=767539000466,
        actions=(
            "forget:358102 refill:1006879 forget:438447 stores:393927 refill:928880 refill:660599"
        ),
    )
    check(scenario)


def test_events_withdraw_the_blocks_whose_eviction_a_failed_step_has_lost():
    scenario = Scenario(
        options=EngineOptions(num_blocks=40, has_kv_events=True),
        features="evictions failed_steps",
        actions="round_trip:1 evict:2 fail:14",
    )
    check(scenario)


def test_events_need_not_repeat_the_load_of_a_request_that_has_got_a_salt():
    scenario = Scenario(
        options=EngineOptions(num_blocks=45, has_kv_events=True),
        features="failed_steps squeezes",
        seed=432,
        actions="refill:627424",
    )
    check(scenario)


def test_events_need_not_repeat_a_load_that_has_stalled():
    scenario = Scenario(
        options=EngineOptions(num_blocks=40, has_kv_events=True),
        features="forgetting pauses left",
        actions="add:12 step:3 step:3 loads:17 restore:6 wait:4 wait:4 step:3 wait:4 step:3 revive",
    )
    assert check(scenario).counters["loads_stalled"]


def test_events_need_not_name_the_blocks_of_a_request_that_has_got_a_salt_after_its_end():
    scenario = Scenario(
        options=EngineOptions(
            pp_size=2,
            num_blocks=22,
            load_async=False,
            stall_limit_ms=8000,
            max_pinned_percent=25,
            max_tokens=64,
            max_requests=4,
            sibling=Sibling(load_async=False, failure_policy="fail", load_policy="range_aware"),
            has_priorities=True,
            has_kv_events=True,
        ),
        features="forgetting short_memory rising_priorities long_answers some_uncached gpu_pauses",
        seed=23188000698,
        actions=(
            "pause_gpu:387155 add:352557 forget:710475 wait:193835 step:704049 pause_gpu:38993 "
            "pause_gpu:149146 step:687292 step:844285 forget:341287 forget:998181 add:115456 "
            "pause_gpu:63085 forget:498397"
        ),
    )
    check(scenario)


@pytest.mark.skipif(vllm_is_before(0, 35), reason="real families need the plans of vLLM 0.35")
def test_a_long_image_without_a_grid_is_not_stored_under_video_pruning():
    scenario = Scenario(
        options=EngineOptions(max_tokens=2048, match_unit=16, prunes_videos=True),
        family="GLM 5",
        seed=23188000889,
        actions="add:79256",
    )
    check(scenario)


def test_the_layers_of_a_failed_step_wait_for_a_load_in_stages():
    scenario = Scenario(
        options=EngineOptions(num_blocks=50, load_overlap=True),
        step_s=1.0,
        features="failed_steps squeezes gpu_pauses",
        actions="add:392034 chat:654112 refill:209728",
    )
    check(scenario)


@compares
def test_a_comparison_has_no_limit_that_stops_the_engine_during_a_slow_load():
    scenario = Scenario(
        options=EngineOptions(load_async=False, stall_limit_ms=2000),
        step_s=1.0,
        traffic=Traffic(load_steps=12, requests=2),
    )
    check(scenario)


@pytest.mark.skipif(vllm_is_before(0, 35), reason="the families are planned with 0.35 or later")
def test_no_decode_kv_is_promised_whose_state_a_pipeline_writes_late():
    scenario = Scenario(
        options=EngineOptions(save_decode_cache=True, max_tokens=512, has_priorities=True),
        family="Kimi K3 on three stages",
        has_drafter=True,
        features="reused_ids split_steps bursts long_answers some_unstored",
        seed=12500000311,
        actions=(
            "complete:559307 chat:182055 step:545585 restore_rest:1003159 forget:1020454 "
            "step:478448 restore_rest:92035 restore:930215 burst:561211 burst:215351 add:854849 "
            "add:873324 step:582959 complete:966831 reuse_id:834174 complete:462736 forget:123995 "
            "chat:721006 restore:49180 step:146267"
        ),
    )
    check(scenario)
