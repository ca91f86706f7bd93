# SPDX-License-Identifier: Apache-2.0
"""``umbp explain`` names the cause of each miss that vLLM's scheduler is made to have."""

import contextlib
import json
import random
import re
from unittest import mock

import attrs
import pytest
from sim_resets import checked_reset
from vllm.lora.request import LoRARequest

from lab.sim.engine import SimEngine
from lab.sim.faults import CALM, FaultPlan, LookupFault, TransferFault
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.site import SimWorld
from lab.sim.text import VIDEO_TOKEN
from umbp.backends.history import History
from umbp.cli.main import main
from umbp.connector import setup
from umbp.connector.identity.epoch_watch import EpochWatch
from umbp.connector.kv.groups import GroupRules
from umbp.connector.reporting.miss_cause import MissCause
from umbp.connector.scheduler import lookups
from umbp.connector.scheduler.disk_hits import DiskHits
from umbp.connector.scheduler.hit_finder import HitFinder
from umbp.connector.start import support
from umbp.connector.vllm_compat import groups
from umbp.explain.causes import CAUSES

pytestmark = pytest.mark.usefixtures("quiet_simulation")


def text(count, seed=0):
    return random.Random(seed).choices(range(3, 500), k=count)


PROMPT = text(81)
SCENARIOS = []


class Site:
    """An engine with a lookup log."""

    def __init__(self, folder, stack, capsys):
        self.folder, self._stack, self._capsys = folder, stack, capsys
        self.reports = folder / "reports"

    def start(self, **options):
        sizes = {"num_blocks": 200, "step_tokens": 96, "explain_lookups": 50}
        model = sim_model(EngineOptions(report_dir=str(self.reports), **sizes | options))
        self.engine = SimEngine(SimWorld(model, capacity_objects=10_000))
        self._stack.callback(self.engine.close)
        return self

    def patch(self, *target):
        self._stack.enter_context(mock.patch.object(*target))

    def serve(self, prompt=PROMPT, faults=CALM, **fields):
        self.engine.world.faults.plan = faults
        self.engine.add(prompt, 2, **fields)
        self.engine.drain(2000)

    def store(self, prompt=PROMPT, faults=CALM, **fields):
        """Leaves a prompt only in the pool."""
        self.serve(prompt, faults, **fields)
        checked_reset(self.engine, connector=False)
        return self

    def evict(self):
        for store in self.engine.world.stores:
            store.evict(list(store))

    def explain(self, *flags):
        self.engine.connector._report_files.write.flush(30)
        self._capsys.readouterr()
        self.status = main(["explain", *flags, str(self.reports)])
        return self._capsys.readouterr().out

    def rows(self):
        """Returns the rows of the last request."""
        rows = json.loads(self.explain("--json"))
        return [row for row in rows if row["request_id"] == self.engine.requests[-1].request_id]


@pytest.fixture
def site(tmp_path, capsys):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack, capsys)


def gives(*causes, hit=0):
    """Registers a scenario whose last request has rows with these causes.

    ``hit`` is the column ``hit to`` of the first row.
    """

    def register(scenario):
        SCENARIOS.append(pytest.param(scenario, causes, hit, id=scenario.__name__))
        return scenario

    return register


def limit(**params):
    return {"sampling": {"extra_args": {"kv_transfer_params": params}}}


# ---------------------------------------------------------------- skipped lookups and limits


@gives("lookups_off")
def the_option_turns_lookups_off(site):
    site.start(enable_lookup=False).store().serve()


@gives("foreign_scheduler")
def a_foreign_scheduler_with_fault_tolerance(site):
    site.start(has_foreign_scheduler=True, has_fault_tolerance=True).serve()


@gives("unknown_manager")
def a_cache_manager_of_a_plugin(site):
    site.patch(groups, "_KNOWN", frozenset())
    site.patch(support, "why_not_storable", lambda _: None)  # Before 0.35, umbp refuses it.
    site.start().store().serve()
    assert not site.engine.world.stores[0]


@gives("foreign_scheduler_lora")
def an_adapter_under_a_foreign_scheduler(site):
    site.patch(setup, "calling_executor", object)
    site.start(has_foreign_scheduler=True, max_loras=1)
    site.serve(lora_request=LoRARequest("red", 1, "red"))


@gives("skips_prefix_cache")
def a_request_that_reads_no_cache(site):
    site.start().store().serve(sampling={"skip_reading_prefix_cache": True})


@gives("full_hit", "too_many_lookups", hit=80)
def an_outdated_hit_while_many_lookups_are_open(site):
    engine = site.start(num_blocks=30).store().engine
    pool = engine.scheduler.kv_cache_manager.block_pool
    held = pool.get_new_blocks(pool.get_num_free_blocks())
    engine.add(PROMPT, 2)
    engine.step()
    site.patch(lookups, "OPEN_MAX", 0)
    site.patch(HitFinder, "is_outdated", lambda _, context: context.hit is not None)
    pool.free_blocks(held)
    engine.drain()


@gives("prompt_too_short")
def a_prompt_below_one_block(site):
    site.start().serve(text(3))


@gives("prompt_too_short")
def a_prompt_below_one_block_of_a_hybrid(site):
    site.start(kind=ModelKind.HYBRID, match_unit=None).serve(text(3))


@gives("gpu_hit", hit=80)
def a_prompt_that_the_gpu_has(site):
    site.start().serve()
    site.serve()


@gives("max_load_tokens")
def a_request_that_allows_no_load(site):
    site.start().store().serve(**limit(max_load_tokens=0))


@gives("max_load_tokens", hit=32)
def a_request_that_allows_a_short_load(site):
    site.start().store().serve(**limit(max_load_tokens=33))


@gives("not_reusable")
def a_prompt_with_shifted_positions(site):
    site.start(prunes_videos=True).serve(**limit(mrope_position_delta=-7))


@gives("not_reusable", hit=16)
def a_pruned_video(site):
    prompt = [*text(18), *[VIDEO_TOKEN] * 14, *text(20, 1)]
    site.start(prunes_videos=True).store(prompt).serve(prompt)


# ---------------------------------------------------------------- lookups without a result


@gives("lookup_failed", hit=None)
def a_pool_that_cannot_be_reached(site):
    site.start().store().serve(faults=FaultPlan(lookups=[LookupFault.UNKNOWN]))
    assert site.rows()[0]["why"] == "simulated"


@gives("lookup_timeout", hit=None)
def a_silent_pool(site):
    site.start().store().serve(faults=FaultPlan(lookups=[LookupFault.SILENT]))


@gives("lookup_cancelled", hit=None)
def an_abort_during_the_lookup(site):
    engine = site.start(lookup_async=True).engine
    engine.world.faults.plan = FaultPlan(lookups=[LookupFault.SILENT])
    request = engine.add(PROMPT, 2)
    engine.step()
    engine.abort(request.request_id)


# ---------------------------------------------------------------- the pool has the blocks


@gives("full_hit", hit=80)
def a_stored_prompt(site):
    site.start().store().serve()


@gives("full_hit", hit=80)
def a_stored_prompt_of_a_hybrid(site):
    site.start(kind=ModelKind.HYBRID).store().serve()


@gives("quarantined")
def blocks_that_have_failed_to_load(site):
    site.start(load_failure_quarantine_ms=60_000).store()
    site.store(faults=FaultPlan(loads=[TransferFault.LOST])).serve()


def with_disk(site):
    sizes = {"total_capacity_bytes": "16MiB", "disk_capacity_bytes": "64MiB"}
    pool = tuple({"disk_path": str(site.folder / "disk"), **sizes}.items())
    return site.start(real_pool=pool, lookup_timeout_ms=30_000, timeout_ms=30_000)


@gives("epoch_unknown", hit=None)
def an_epoch_file_that_hangs_while_a_reset_may_be_missed(site):
    watch = with_disk(site).store().engine.connector.scheduler_side._shared_epoch
    site.patch(EpochWatch, "is_late", lambda _: True)
    site.patch(watch, "_has_own_memory", False)
    site.serve()


@gives("epoch_unknown")
def an_epoch_file_that_hangs_and_hides_the_disk(site):
    client = with_disk(site).store().engine.connector.scheduler_side._lookups

    def from_disk(question, ask=client.ask):
        found = ask(question)
        return attrs.evolve(found, from_disk=found.present)

    site.patch(client, "ask", from_disk)
    site.patch(EpochWatch, "is_late", lambda _: True)
    site.serve()


@gives("slow_disk", hit=40)
def a_hit_that_is_slow_to_read(site):
    """``test_slow_disk.py`` gets this cause from the real choice."""
    client = with_disk(site).store().engine.connector.scheduler_side._lookups

    def from_disk(question, ask=client.ask):
        found = ask(question)
        return attrs.evolve(found, only_on_disk=found.present)

    def first_half(_self, _context, _whole, found, search):
        return search(found.usable, 40)

    site.patch(client, "ask", from_disk)
    site.patch(DiskHits, "paying", first_half)
    site.serve()


# ---------------------------------------------------------------- the pool lacks a block


@gives("evicted")
def an_evicted_prompt(site):
    site.start().store().evict()
    site.serve()


@gives("evicted")
def an_evicted_prompt_of_a_hybrid(site):
    site.start(kind=ModelKind.HYBRID).store().evict()
    site.serve()


@gives("evicted_or_dropped")
def a_failed_store(site):
    site.start().store(faults=FaultPlan(stores=[TransferFault.LOST])).serve()


@gives("reset")
def a_reset(site):
    checked_reset(site.start().store().engine)
    site.serve()


@gives("no_checkpoint")
def a_second_question_to_a_hybrid(site):
    site.start(kind=ModelKind.HYBRID).store().serve([*PROMPT[:60], *text(21, 1)])


@gives("not_stored_yet")
def a_prompt_whose_store_is_slow(site):
    engine = site.start().engine
    engine.world.faults.plan = FaultPlan(latency_s=(0.3, 0.3), lookup_s=(0.0, 0.0))
    first = engine.add(PROMPT, 1, sampling={"skip_reading_prefix_cache": True})
    while not first.finished:
        engine.step()
    pool = engine.scheduler.kv_cache_manager.block_pool
    pool.evict_blocks({block.block_id for block in pool.blocks})
    site.serve()


@gives("never_stored")
def a_new_prompt(site):
    site.start().store(text(81, 1)).serve()


@gives("new_turn", hit=80)
def the_next_turn(site):
    site.start().store().serve([*PROMPT, *text(20, 1)])


@gives("new_turn", hit=80)
def the_next_turn_on_a_pool_whose_other_engines_are_unknown(site):
    site.patch(setup, "_open_history", lambda *_, **__: History())
    the_next_turn(site)


@gives("prefix_changed", hit=16)
def a_time_behind_the_tools(site):
    site.start().store([*text(16, 1), *text(3, 2), *PROMPT])
    site.serve([*text(16, 1), *text(4, 3), *PROMPT])


@gives("prefix_changed")
def another_cache_salt(site):
    site.start().store().serve(cache_salt="other")


@gives("disk_unavailable")
def a_disk_that_another_engine_holds(site):
    with_disk(site).store()
    site.reports = site.folder / "second"
    with_disk(site).serve(text(81, 1))
    site.serve()


@gives("never_stored")
def a_prompt_that_has_allowed_no_store(site):
    site.start().store(**limit(max_offload_tokens=0)).serve()


@gives("not_in_pool")
def a_pool_whose_other_engines_are_unknown(site):
    site.patch(setup, "_open_history", lambda *_, **__: History())
    site.start().serve()


# ---------------------------------------------------------------- hits that are lost


@gives("other_connector", hit=None)
def a_shorter_hit_of_the_first_connector(site):
    site.start(sibling=Sibling(is_first=True, load_percent=100, fail_percent=0))
    # The second connector's hit lacks so many blocks.
    site.patch(site.engine.world.faults, "index", lambda _: 1)
    site.store().serve()


@gives("hit_unused", hit=None)
def a_hit_beside_a_lost_load_of_a_foreign_scheduler(site):
    engine = site.start(has_foreign_scheduler=True, has_priorities=True, num_blocks=30).engine
    site.store().store(other := text(81, 1))
    engine.world.faults.plan = FaultPlan(loads=[TransferFault.LOST])
    engine.add(PROMPT, 2, priority=1)
    engine.step()
    pool = engine.scheduler.kv_cache_manager.block_pool
    held = pool.get_new_blocks(pool.get_num_free_blocks())
    for _ in range(10):
        engine.step()
    pool.free_blocks(held)
    site.serve(other, priority=0)


@gives("load_not_started", "earlier_load_failed", hit=None)
def blocks_that_do_not_fit_the_hit(site):
    site.start().store().patch(GroupRules, "load_parts", lambda *_: None)
    # The simulator takes this for the bug that it would be.
    site.patch(site.engine.audit, "after_update", lambda _: None)
    site.serve()


@gives("load_failed", "earlier_load_failed", hit=None)
def a_failed_load(site):
    site.start(ranks=2).store().serve(faults=FaultPlan(loads=[TransferFault.LOST]))
    assert re.match(r"rank \d: \w", site.rows()[0]["why"])
    assert site.status == 1


@gives("load_timeout", "earlier_load_failed", hit=None)
def a_load_that_never_starts(site):
    site.start().store().serve(faults=FaultPlan(loads=[TransferFault.SILENT]))


@gives("load_timeout", "earlier_load_failed", hit=None)
def a_load_that_stalls(site):
    engine = site.start().store().engine
    engine.world.faults.plan = FaultPlan(loads=[TransferFault.LEFT])
    request = engine.add(PROMPT, 2)
    while not request.finished:
        engine.step()


@gives("reset", "earlier_load_failed", hit=None)
def a_reset_during_the_load(site):
    engine = site.start().store().engine
    engine.world.faults.plan = FaultPlan(latency_s=(0.1, 0.1), lookup_s=(0.0, 0.0))
    engine.add(PROMPT, 2)
    engine.step()
    engine.reset()
    engine.drain()


@pytest.mark.parametrize(("scenario", "causes", "hit"), SCENARIOS)
def test_the_command_names_the_cause(site, scenario, causes, hit):
    scenario(site)
    rows = site.rows()
    assert tuple(row["cause"] for row in rows) == causes
    assert rows[0]["hit_end_tokens"] == hit
    output = site.explain()
    for cause in causes:
        meaning = CAUSES[MissCause(cause)]
        assert re.search(
            rf"^{cause} \(\d+ lookups?, \d+ tokens prefilled\): ", output, re.MULTILINE
        )
        assert f"): {meaning.what}\n  -> {meaning.advice}\n" in output


def test_a_failed_load_inside_a_step_is_no_hit(site):
    site.start(load_async=False).store().serve(faults=FaultPlan(loads=[TransferFault.LOST]))
    assert (site.rows()[0]["cause"], site.status) == ("load_failed", 1)


def test_a_trace_says_why_a_lookup_was_skipped(site, capsys):
    site.start(trace_bytes=1 << 20).serve(**limit(max_load_tokens=0))
    site.explain()
    assert main(["trace", str(site.reports), "--request", "request-0"]) == 0
    assert "cause=max_load_tokens" in capsys.readouterr().out


def test_each_line_has_what_earlier_releases_read(site):
    a_failed_load(site)
    site.serve(text(3))
    site.explain()
    (log,) = site.reports.glob("*.lookups.jsonl")
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert len(lines) == 5
    for line in lines:
        assert line.keys() >= {"request", "prompt_tokens", "local_tokens"}
        assert "failure" in line or line.keys() >= {"groups", "first_missing"}


def test_each_cause_has_a_scenario_and_a_text():
    names = {cause.value for cause in MissCause}
    assert {cause for one in SCENARIOS for cause in one.values[1]} == names
    assert CAUSES.keys() == set(MissCause)


@pytest.mark.parametrize("kind", ModelKind, ids=lambda kind: kind.value)
def test_the_log_changes_no_step_and_leaves_no_request_out(site, kind):
    faults = FaultPlan(
        loads=[TransferFault.NONE, TransferFault.PARTIAL, TransferFault.SILENT],
        lookups=[LookupFault.NONE] * 4 + [LookupFault.SILENT, LookupFault.UNKNOWN],
    )
    checksums = []
    for kept in (0, 1000):
        site.reports = site.folder / str(kept)
        engine = site.start(kind=kind, num_blocks=60, explain_lookups=kept).engine
        engine.world.faults.plan = faults
        for turn in range(4):
            for seed in range(6):
                engine.add([*text(40, seed), *text(9 * turn, turn)], 12)
            engine.drain(5000)
        checksums.append(engine.trace)
    assert checksums[0] == checksums[1]
    rows = json.loads(site.explain("--json", "--last", "1000"))
    assert {row["request_id"] for row in rows} == {str(one.request_id) for one in engine.requests}


@pytest.mark.parametrize(
    ("kind", "is_advised"), [(ModelKind.HYBRID, False), (ModelKind.WINDOW, True)]
)
def test_more_checkpoints_are_advised_only_where_vllm_takes_the_flag(site, kind, is_advised):
    site.start(kind=kind, num_blocks=600, max_tokens=512).store(text(400))
    site.serve([*text(400)[:100], *text(21, 1)])
    output = site.explain()
    assert "no_checkpoint (1 lookup" in output
    assert ("--prefix-cache-retention-interval" in output) == is_advised


def agents(site, kind, prompt_of):
    """Returns the summary after two agents have taken five turns."""
    site.start(kind=kind, num_blocks=2000, step_tokens=512, max_tokens=512)
    for turn in range(5):
        for agent in range(2):
            site.store(prompt_of(agent, turn))
    return site.explain().partition("\n\n")[2]


def history(agent, turn):
    return text(400, f"agent {agent}")[: 150 + 40 * turn]


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID, ModelKind.WINDOW])
@pytest.mark.parametrize(
    ("tools", "place"), [(0, "in their first block"), (64, "in the block after token 64")]
)
def test_the_summary_names_the_place_of_an_id_of_any_length(site, kind, tools, place):
    def prompt_of(agent, turn):
        return [*text(tools), *text(3 + turn, f"id {agent} {turn}"), *history(agent, turn)]

    assert f"8 of 10 prompts part from an earlier one {place}," in agents(site, kind, prompt_of)


HEALTHY = {
    "agents": lambda agent, turn: [*text(64), *history(agent, turn)],
    "agents that read one file in each turn": lambda agent, turn: [
        *text(64),
        *text(40, f"task {agent}"),
        *text(70, "file") * turn,
    ],
    "a new document each time": lambda agent, turn: [
        *text(64),
        *text(300, f"document {agent} {turn}"),
        *text(40, "closing words"),
    ],
    "images of one size": lambda agent, turn: [*text(2, f"{agent} {turn}"), *[7] * 300, *text(20)],
}


@pytest.mark.parametrize("traffic", HEALTHY)
def test_healthy_traffic_parts_nowhere(site, traffic):
    summary = agents(site, ModelKind.DENSE, HEALTHY[traffic])
    assert "part" not in summary
    assert ("new_turn (8 lookups" in summary) == traffic.startswith("agents")
