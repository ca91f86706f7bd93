# SPDX-License-Identifier: Apache-2.0
"""Generates contributing/lifecycle.md from the tables of the state machines.

python tools/lifecycle_page.py > contributing/lifecycle.md
"""

import enum
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import attrs

from umbp.connector.vllm_compat.last_steps import TIMEOUT_S as SHUTDOWN_S
from umbp.fsm.compile import EffectMachine, compile_dispatch
from umbp.fsm.core import LEASE_MACHINE, REQUEST_MACHINE
from umbp.fsm.jobs import JOB_BOUNDS, JOB_MACHINE, JOB_STARTS, JOB_TABLE, JobState
from umbp.fsm.lease import LeaseState
from umbp.fsm.limits import PATIENCE_S, CoreLimits
from umbp.fsm.model_watch import WATCH_TABLE
from umbp.fsm.request import RequestState
from umbp.fsm.table import (
    LEASE_DEADLINES,
    LEASE_TABLE,
    REQUEST_DEADLINES,
    REQUEST_TABLE,
    STAY,
    Deadline,
    Row,
)
from umbp.fsm.waits import (
    ASIDE_MAX,
    LEAD_STEPS,
    SEQ_SLOTS_PER_LEAD,
    SEQ_SLOTS_PER_LEAD_BY_PRIORITY,
    SKIPS_MAX,
    WAITS,
)

_INTRODUCTION: Final = """\
# The lifecycle

One state machine drives each request, and another each of its transfers, called leases.
`umbp/fsm/table.py` holds every transition and explains how the two machines are coupled.

This page is generated from the code: `python tools/lifecycle_page.py > contributing/lifecycle.md`.
"""

_OPTIONS: Final = {"transfer_timeout_s": "timeout_ms", "lookup_timeout_s": "lookup_timeout_ms"}
"""The options that set fields of ``CoreLimits``."""


def lifecycle_page() -> str:
    """Returns the page as Markdown."""
    requests = _machine_section(REQUEST_MACHINE, RequestState, REQUEST_TABLE, REQUEST_DEADLINES)
    leases = _machine_section(LEASE_MACHINE, LeaseState, LEASE_TABLE, LEASE_DEADLINES)
    sections = ["## Requests\n", *requests, "## Leases\n", *leases, "## Jobs\n", *_job_section()]
    first = ["## Three promises\n", *_promise_section(), "## Waits\n", *_wait_section()]
    return "\n".join([_INTRODUCTION, *first, *sections, "## The model\n", *_watch_section()])


def _limit(name: str) -> str:
    if name in _OPTIONS:
        return f"`{_OPTIONS[name]}`"
    return f"{attrs.fields_dict(CoreLimits)[name].default:,g} s"


def _machine_section(
    machine: EffectMachine,
    states: type[enum.Enum],
    table: Sequence[Row],
    deadlines: Mapping[Any, Deadline],
) -> Iterator[str]:
    expiries = frozenset(deadline.event for deadline in deadlines.values())
    yield f"```mermaid\n{mermaid(machine, states, expiries)}\n```\n"
    yield "⏱ marks events that a deadline causes.\n"
    yield _markdown_table(("Event", "In", "Next", "Effect"), map(_row_cells, table))
    yield "### Deadlines\n"
    yield _markdown_table(
        ("State", "Time limit", "Event when it has passed"),
        (
            (state.name, _limit(deadline.limit), deadline.event.__name__)
            for state, deadline in deadlines.items()
        ),
    )


def _promise_section() -> Iterator[str]:
    yield (
        "**Every wait that umbp causes ends, even if other requests never stop coming.** The first "
        "request of the queue has the limited waits below. Besides, it waits at most three times "
        "for the requests that have blocks: for a LoRA slot, for a sequence slot (one of "
        "`--max-num-seqs`) or for room, and for a sequence slot after its load. vLLM's own rules "
        "still hold: more urgent requests go first, and an adapter keeps its LoRA slot while it "
        "has running requests.\n"
    )
    yield (
        "**Loads leave the engine idle only briefly.** A request whose lookup has found nothing "
        "to load starts "
        f"within {2 * PATIENCE_S:g} s, two lookups and a few steps, also if loads are slow or "
        "hang. It must fit beside the blocks that loading requests need, and it may wait for the "
        "lookups of those before it. It does not pass a request that waits for the blocks of a "
        "store, or one that takes no KV from connectors, as with `prompt_logprobs`.\n"
    )
    yield (
        "**Nothing is lost.** If the pool has room, copies keep up with computing, and nothing "
        "fails or is reset, each finished prompt later hits as far as it would in an unlimited "
        "cache of vLLM. With a disk "
        f"or a shared pool, a shutdown spends up to {SHUTDOWN_S:g} s on the stores that are left. "
        "There are five exceptions:\n\n"
        "* KV that `max_offload_tokens`, `kv_role`, a "
        "[pruned video](../docs/models.md#pruned-videos), "
        "[a long pipeline](rare-cases.md#engines-on-several-hosts) or the "
        "[choice of decode KV](../docs/pools.md#what-umbp-stores) has left out may also miss "
        "after a hit on the GPU.\n"
        "* [`lazy_offload`](../docs/pools.md#what-umbp-stores) may store a block too late.\n"
        "* With `load_async` off, stores wait for a step without a load, and may be lost.\n"
        "* A preempted or aborted request may lose a recurrent state that ends inside a block.\n"
        "* With EAGLE or MTP, a prompt may lose "
        "[its last state](../docs/models.md#where-a-hit-can-end).\n"
    )
    yield (
        "Running stores pin at most `max_pinned_percent` of the GPU KV cache. Further stores keep "
        "their blocks while they wait, so a new request may wait for `room`. They give the blocks "
        f"up while copies lag: when a store takes {PATIENCE_S * 1000:g} ms longer than the engine "
        f"needs to compute the pinned blocks, or about {_limit('store_wait_s')}.\n"
    )


def _wait_section() -> Iterator[str]:
    yield (
        "A request that does not compute has one wait, the first of this table that applies. "
        "`vllm:umbp_live_requests` and `umbp trace` show it.\n"
    )
    yield _markdown_table(
        ("Wait", "Ends when", "Time limit, or why it ends", "Later requests"),
        (
            (
                f"`{wait.value}`",
                row.ends_when,
                f"{_limit(row.limit)} {row.other_limit}".strip() if row.limit else row.ends_because,
                "may pass"
                if row.may_pass
                else "wait" + ", unless a load is slow" * row.yields_if_slow,
            )
            for wait, row in WAITS.items()
        ),
    )
    yield (
        "**No class of requests waits over twice as long as with vLLM alone,** plus a few steps, "
        "under the default options. [The judge and the soak](proof.md#classes-of-requests) test "
        "that for all waits together. [Two cases](open-problems.md#design) break it.\n"
    )
    yield (
        "**No later request gets blocks before one that has waited for room** (`room`, `reserved` "
        "or `store`), or that vLLM has preempted, unless that one lacks a LoRA slot. "
        "vLLM's order decides which request is later. "
        f"A step passes over at most {SKIPS_MAX} waiting requests, apart from those whose lookup "
        f"begins in it, and up to {ASIDE_MAX} that wait for `lost_prefix`. "
        "The requests behind `lookup_again` may begin their lookups.\n"
    )
    yield (
        f"A load is *slow* if it has outlasted {PATIENCE_S * 1000:g} ms and a step. If no request "
        "runs meanwhile, these rules and `lora_slot` do not hold for a request that has nothing "
        f"to load. vLLM then goes through the whole queue, at most every {PATIENCE_S * 1000:g} ms "
        "unless it finds one.\n"
    )
    yield (
        "**A load starts only for a request that vLLM could soon run.** vLLM starts loaded "
        "requests before all others, so umbp counts them against `--max-num-seqs` and "
        "`--max-loras`. To hide the copies, more requests may load than there are free sequence "
        f"slots: one for every {SEQ_SLOTS_PER_LEAD} of `--max-num-seqs`, rounded up. A request "
        "that has nothing to load may take a free sequence slot meanwhile.\n"
    )
    yield (
        "These extra loads also start before an urgent request. So priority scheduling allows "
        f"fewer: one for every {SEQ_SLOTS_PER_LEAD_BY_PRIORITY} of `--max-num-seqs`, rounded down. "
        "Less urgent loads that are still open take no sequence slot from a request. A request "
        "leaves one to each more urgent loading request. No load begins while the loading "
        f"requests, apart from the longest, have {LEAD_STEPS} steps of prompts to compute.\n"
    )
    yield (
        "A request also leaves a sequence slot to each more urgent one that waits for `lookup`, "
        "`shared_load` or `gpu_hit`. With vLLM's admission window, that is one with a longer hit "
        "on the GPU. A request that can start at once may take the blocks that are `reserved` "
        "for loads of a lower priority, unless the engine has a second connector.\n"
    )
    yield (
        f"So with priorities and fewer than {SEQ_SLOTS_PER_LEAD_BY_PRIORITY} sequence slots, one "
        "stays empty during each load. If a restore saves less time than that, the engine is "
        "slower with it.\n"
    )
    yield (
        "**LoRA slots go in the order of the queue,** as priorities or the admission window make "
        "it. If later requests have a slot only because "
        "they loaded, it is *owed* to the first request that lacks one. Further requests of their "
        "adapter wait until that request has started, even if sequence slots are free. An idle "
        "engine lends the LoRA slot of a slow load to requests that have nothing to load. The "
        "loaded request then waits until these have ended.\n"
    )
    yield (
        "A long lookup gets more time than the default of `lookup_timeout_ms`. Its request spends "
        "that time in the queue, and no step waits for it.\n"
    )
    yield (
        "With recurrent state, a hit in vLLM's own cache can end inside a block that the same step "
        "fills. Its request and the later ones then wait one step, which the gauge does not show.\n"
    )


def _job_section() -> Iterator[str]:
    starts = "".join(f"\n    [*] --> {state.name}" for state in JOB_STARTS[1:])
    yield (
        "A job is the part of a transfer that one rank does. The worker drives it by "
        "`umbp/fsm/jobs.py`.\n"
    )
    yield f"```mermaid\n{mermaid(JOB_MACHINE, JobState, frozenset())}{starts}\n```\n"
    yield _markdown_table(
        ("Event", "In", "Next", "vLLM is told", "The scheduler side is told"),
        (
            (
                *_row_cells(row)[:3],
                f"`{row.effect.to_vllm.value}`" if row.effect and row.effect.to_vllm else "",
                row.effect.to_scheduler.value if row.effect else "",
            )
            for row in JOB_TABLE
        ),
    )
    yield "### Time limits\n"
    yield _markdown_table(
        ("State", "Time limit"), ((state.name, limit) for state, limit in JOB_BOUNDS.items())
    )


def _watch_section() -> Iterator[str]:
    yield (
        "Each worker follows [what it knows of its model](identity.md#the-states-of-the-watch) by "
        "`umbp/fsm/model_watch.py`. An event without a row changes nothing.\n"
    )
    yield _markdown_table(
        ("Event", "In", "Next", "Effect"),
        (
            (event, ", ".join(sources), dest, effect or "")
            for event, sources, dest, effect in WATCH_TABLE
        ),
    )


def mermaid(
    machine: EffectMachine, states: type[enum.Enum], deadline_events: frozenset[type[Any]]
) -> str:
    """Returns a Mermaid diagram of a state machine. A clock symbol marks ``deadline_events``."""
    lines = ["stateDiagram-v2", f"    [*] --> {machine.initial}"]
    for source, events in compile_dispatch(machine, states).items():
        edges: dict[Any, list[str]] = {dest: [] for dest in states}
        for event, (dest, _) in events.items():
            edges[dest].append(event.__name__ + (" ⏱" if event in deadline_events else ""))
        for dest, labels in edges.items():
            if labels:
                lines.append(f"    {source.name} --> {dest.name}: {'<br/>'.join(labels)}")
        if not events:
            lines.append(f"    {source.name} --> [*]")
    return "\n".join(lines)


def _row_cells(row: Row) -> tuple[str, ...]:
    sources = ", ".join(source.name for source in row.sources)
    dest = "the same" if row.dest == STAY else row.dest.name
    if row.effect is not None:
        effect = row.effect.__doc__.splitlines()[0]
    else:
        effect = (
            "Nothing."
            if row.dest == STAY
            else "Nothing else. The time limit of the state starts again."
        )
    return row.event.__name__, sources, dest, effect


def _markdown_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


if __name__ == "__main__":
    # The page is UTF-8 whatever the locale says.
    sys.stdout.buffer.write(lifecycle_page().encode())
