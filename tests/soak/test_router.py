# SPDX-License-Identifier: Apache-2.0
"""The watchers of events and records find each fault that is planted in umbp."""

import contextlib

import attrs
import pytest
from vllm.distributed.kv_events import BlockStored

from lab.sim.options import EngineOptions
from soak.records import WrongRecord
from soak.router import WrongEvent
from soak.runner import run
from soak.scenario import Scenario
from umbp.connector.reporting import kv_events
from umbp.connector.reporting.gpu_events import GpuCopies
from umbp.connector.reporting.kv_events import KVEvents
from umbp.connector.reporting.lookup_log import LookupLog
from umbp.trace.recorder import TraceFile
from umbp.trace.spans import SpanLog

pytestmark = [pytest.mark.slow, pytest.mark.shared, pytest.mark.usefixtures("quiet_simulation")]

STORY = Scenario(
    options=EngineOptions(ranks=2, num_blocks=40, has_kv_events=True),
    features="forgetting resets evictions lost",
    actions=(
        "round_trip:1 reset:3 round_trip:2 reset:0 round_trip:3 "
        "loads:11 restore:6 step:3 round_trip:4 evict:47 evict:47 evict:47"
    ),
)


def nothing(*_, **__):
    return ()


def edited(**fields):
    def take(self, plain=KVEvents.take):
        events = plain(self)
        for event in (one for one in events if isinstance(one, BlockStored)):
            for name, change in fields.items():
                setattr(event, name, change(getattr(event, name)))
        return events

    return take


def announce_early(self, metadata, leases, plain=KVEvents.follow):
    for lease in self._core.leases.values():
        self._store(lease, ())
    plain(self, metadata, leases)


def withdraw_all(self, metadata, leases, plain=KVEvents.follow):
    self._withdraw(list(self._announced))
    plain(self, metadata, leases)


def withdraw_silently(self, blocks):
    for block in blocks:
        self._announced.pop(block, None)


def clear_all(self, events, keeps_pool, plain=GpuCopies.follow):
    return plain(self, events, keeps_pool=False)


def withdraw_twice(self, blocks, plain=KVEvents._remove):
    plain(self, list(blocks) * 2)


FAULTS = {
    "not about its pool": (kv_events, "MEDIUM", "GPU"),
    "not all ranks have stored": (KVEvents, "follow", announce_early),
    "is not announced, although": (KVEvents, "follow", withdraw_all),
    "announced twice": (KVEvents, "_withdraw", withdraw_silently),
    "that was not announced": (KVEvents, "_remove", withdraw_twice),
    "after its eviction": (KVEvents, "_evict", nothing),
    "after it has failed to load": (KVEvents, "_withdraw_failed", nothing),
    "from before a reset": (KVEvents, "_follow_epoch", nothing),
    "does not repeat": (KVEvents, "_due", lambda *_: {}),
    "hides blocks of the pool": (GpuCopies, "follow", clear_all),
    "of the GPU's blocks": (GpuCopies, "_removals", nothing),
    "other tokens": (KVEvents, "take", edited(token_ids=lambda ids: ids[::-1])),
    "wrong parent": (KVEvents, "take", edited(parent_block_hash=lambda _: None)),
    "describe a block differently": (KVEvents, "take", edited(lora_id=lambda _: 7)),
}


def test_the_story_holds_without_a_fault():
    outcome = run(STORY)
    assert outcome.judged["KV events tell a router what the pool has"]
    assert outcome.counters["loads_failed"]


@pytest.mark.parametrize("message", FAULTS)
def test_the_router_finds_a_fault(monkeypatch, message):
    monkeypatch.setattr(*FAULTS[message])
    with pytest.raises(WrongEvent, match=message):
        run(STORY)


def test_the_router_counts_the_announced_blocks(monkeypatch):
    run(few := attrs.evolve(STORY, announced_max=4))
    monkeypatch.setattr(KVEvents, "_forget_oldest", nothing)
    with pytest.raises(WrongEvent, match="than the limit"):
        run(few)


def drop_commands(self, line, plain=TraceFile.add):
    plain(self, line | {"commands": []} if "commands" in line else line)


def overstate(self, context, local_tokens, plain=LookupLog._add, **facts):
    plain(self, context, local_tokens, **facts | {"hit_end_tokens": 1000})


@pytest.mark.parametrize(
    ("message", "fault"),
    [
        ("", None),
        ("replays otherwise", (TraceFile, "add", drop_commands)),
        ("no request has made", (LookupLog, "_add", overstate)),
        ("have no spans", (SpanLog, "moved", nothing)),
    ],
)
def test_a_wrong_record_is_found(monkeypatch, message, fault):
    options = EngineOptions(num_blocks=40, trace_bytes=1 << 20, explain_lookups=4, has_spans=True)
    if fault:
        monkeypatch.setattr(*fault)
    with pytest.raises(WrongRecord, match=message) if fault else contextlib.nullcontext():
        assert run(Scenario(options=options, actions="round_trip")).counters["tokens_restored"]
