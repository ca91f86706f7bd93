# SPDX-License-Identifier: Apache-2.0
"""Times umbp in the scheduler and the forward thread, compared with vLLM's own connectors.

python benchmarks/control_plane.py [--quick | --full | --queue | --lost | --hosts | --turn]

vLLM's real scheduler calls each connector, but no model runs. Times are processor time of the
calling thread. Each ratio divides times of the same round. The exit status is 1 if a ratio, or the
number of calls in a decode step, exceeds its limit in nine rounds of ten.
"""

import argparse
import json
import logging
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import vllm

from benchmarks.common.measure import origin
from benchmarks.control_plane import cases, turns
from benchmarks.control_plane.engine import Shape
from benchmarks.control_plane.hosts import RANKS, measure_lookups
from benchmarks.control_plane.long_queue import measure_steps
from benchmarks.control_plane.lost_queue import measure_lost
from benchmarks.control_plane.ours import Umbp, UmbpInProcess, UmbpOnSockets
from benchmarks.control_plane.peers import PEERS, InTree, SimpleCpu, usable
from benchmarks.control_plane.report import Judged, at_most, bars, ratio, table
from benchmarks.control_plane.waiting_hit import KINDS, measure_waiting_hits, name_of
from lab.releases import vllm_is_before

SHORT, MIDDLE, LONG = 8_192, 32_768, 131_072
GROWTH_MAX = 18.0
"""How many times as long a hook may take for 16 times as many tokens."""
REQUEST_MAX = {InTree.name: 1 / 2, SimpleCpu.name: 0.64}
"""Highest allowed time for a request, as a part of its time with another connector."""
GROWING = {Umbp.name: cases.GROWING, UmbpOnSockets.name: (cases.MISS, cases.HIT)}
"""Hooks whose time must not grow faster than the prompt. Sockets matter only for lookups."""
AGAIN_MAX = 1 / 100
"""Highest allowed time to ask again about a request, against the fastest other connector."""
DECODE_CALLS_MAX = 80
"""Most calls allowed in a decode step. Its time depends too much on the processor's caches."""
SUBMIT_MAX = 1 / 20
QUEUE_MAX = 1.3
"""Highest allowed time for a step with a long queue, against the fastest other connector."""
WAITING_HIT_MAX = 1.4
"""Highest allowed time to plan a step while a hit waits, against the same step with a miss."""


@attrs.frozen
class Plan:
    """How much to measure.

    Attributes:
        short: Tokens of the short prompt.
        long: Tokens of the long prompt. None: there is no long prompt.
        shapes: (groups, ranks, tokens) of each engine.
        rounds: How often each request is measured.
        decode_rounds: Decode steps.
        waiting_tokens: Prompt length of each waiting request.
        queue_length: Requests that wait for room in the full engine.
        queue_rounds: Its rounds. Most of a step is vLLM's own time, so the ratio needs many.
        turn_rounds: Turns of a chat.
        lost: Requests that wait with a lost prefix, and the tokens of their system prompt.
    """

    short: int
    long: int | None
    shapes: tuple[tuple[int, int, int], ...]
    rounds: int
    decode_rounds: int
    waiting_tokens: int = 2048
    queue_length: int = 2000
    queue_rounds: int = 60
    turn_rounds: int = 60
    lost: tuple[int, int] = 1000, 8192


QUICK = Plan(
    2048,
    None,
    ((1, 1, 2048),),
    rounds=2,
    decode_rounds=4,
    waiting_tokens=64,
    queue_length=20,
    queue_rounds=2,
    turn_rounds=2,
    lost=(300, 256),
)
USUAL = Plan(
    SHORT,
    LONG,
    tuple((g, r, tokens) for g, r in ((1, 1), (4, 1), (1, 8)) for tokens in (SHORT, LONG)),
    rounds=15,
    decode_rounds=40,
)
FULL = Plan(
    SHORT,
    LONG,
    tuple((g, r, tokens) for g in (1, 4) for r in (1, 8) for tokens in (SHORT, MIDDLE, LONG)),
    rounds=20,
    decode_rounds=80,
)


@attrs.frozen
class Results:
    """The samples of all measurements.

    Attributes:
        requests: ``requests[groups, ranks, tokens][connector]`` has samples of single requests.
        decode: ``decode[connector]`` has samples of decode steps.
        waiting: Samples of waiting requests.
        store: Samples of stores.
        skipped: One message for each connector that the installed vLLM does not have.
        queue: ``queue[connector]`` has samples of vLLM's whole step in the full engine.
        hosts: Samples of the wait for a lookup, with ranks on one host and on two.
        waiting_hits: Samples of planning a step while a long conversation waits for room.
        turns: ``turns[connector]`` has samples of the steps of a chat's turn.
        lost: ``lost[connector]`` has samples of planning a step while lost prefixes wait.
    """

    requests: Mapping[tuple[int, int, int], Mapping[str, cases.Samples]]
    decode: Mapping[str, cases.Samples]
    waiting: cases.Samples
    store: cases.Samples
    skipped: Sequence[str]
    queue: cases.Samples = attrs.field(factory=dict)
    hosts: cases.Samples = attrs.field(factory=dict)
    waiting_hits: cases.Samples = attrs.field(factory=dict)
    turns: Mapping[str, cases.Samples] = attrs.field(factory=dict)
    lost: cases.Samples = attrs.field(factory=dict)


def measure(plan: Plan) -> Results:
    """Measures everything that a plan asks for."""
    reasons = {make: usable(make) for make in PEERS}
    skipped = [reason for reason in reasons.values() if reason]
    others = [make for make, reason in reasons.items() if not reason]
    requests = {}
    for groups, ranks in dict.fromkeys(shape[:2] for shape in plan.shapes):
        # vLLM can run only one worker in the scheduler's process.
        ours: list[Any] = [Umbp, UmbpOnSockets, *([UmbpInProcess] if ranks == 1 else [])]
        # All lengths share their rounds, because their times are divided by each other.
        makers = {
            # Compare with other connectors only once. The limits for growth concern only umbp.
            Shape(*shape): [*ours, *(others if shape == (1, 1, plan.short) else [])]
            for shape in plan.shapes
            if shape[:2] == (groups, ranks)
        }
        _note(f"requests with {groups} groups and {ranks} ranks")
        for shape, samples in cases.measure_requests(makers, plan.rounds).items():
            requests[groups, ranks, shape.tokens] = samples
    _note(f"{cases.DECODING} requests that decode")
    decode = cases.measure_decode([Umbp, *others], plan.decode_rounds)
    _note(f"{cases.WAITING_REQUESTS:,} requests that wait")
    waiting = cases.measure_waiting(plan.waiting_tokens, plan.rounds)
    _note("the hand-over of a store")
    store = cases.measure_store(plan.rounds)
    queue, hosts = _measure_queue(plan), _measure_hosts(plan)
    _note("a conversation with windows or state that waits for room")
    hits = measure_waiting_hits(plan.short, plan.decode_rounds)
    last = _turns(plan), _measure_lost(plan)
    return Results(requests, decode, waiting, store, skipped, queue, hosts, hits, *last)


def _measure_lost(plan: Plan) -> cases.Samples:
    _note(f"{plan.lost[0]:,} requests that wait with lost prefixes")
    return measure_lost(*plan.lost, plan.rounds)


def _turns(plan: Plan) -> Mapping[str, cases.Samples]:
    if vllm_is_before(0, 35):
        _note("no chats, because the stand-in for a GPU needs vLLM 0.35")
        return {}
    _note("the turns of chats")
    return turns.measure_turns(plan.turn_rounds)


def _measure_hosts(plan: Plan) -> cases.Samples:
    _note(f"lookups with {RANKS} ranks")
    return measure_lookups([one for one in (plan.short, plan.long) if one], plan.rounds)


def _measure_queue(plan: Plan) -> cases.Samples:
    _note(f"a full engine with {plan.queue_length:,} requests that wait")
    others = [make for make in PEERS if not usable(make)]
    return measure_steps([Umbp, UmbpInProcess, *others], plan.queue_length, plan.queue_rounds)


def judge(results: Results, plan: Plan) -> list[Judged]:
    """Compares the measurements with every target."""
    mine = results.requests[1, 1, plan.short]
    own = mine[Umbp.name]
    judged = [
        ratio(
            f"a request of {plan.short:,} tokens, against {name}",
            limit,
            _request_us(own),
            _request_us(mine[name]),
        )
        for name, limit in REQUEST_MAX.items()
        if name in mine
    ]
    judged.append(judge_decode(results.decode[Umbp.name]))
    again = {name: samples[cases.AGAIN] for name, samples in mine.items()}
    judged += _against_fastest("a waiting request, asked about again", AGAIN_MAX, again)
    judged.append(
        ratio(
            f"handing over a store of {cases.STORE_BLOCKS} blocks of {cases.STORE_LAYERS} layers, "
            f"against {cases.REFERENCE}",
            SUBMIT_MAX,
            results.store[cases.SUBMIT],
            results.store[cases.REFERENCE],
        )
    )
    judged += [
        ratio(
            f"a step while a hit waits for room, against a miss, {kind.value}",
            WAITING_HIT_MAX,
            results.waiting_hits[name_of(kind, is_stored=True)],
            results.waiting_hits[name_of(kind, is_stored=False)],
        )
        for kind in KINDS
        if results.waiting_hits
    ]
    return judged + _judge_queue(results.queue, plan) + _growth(results, plan)


def judge_decode(samples: cases.Samples) -> Judged:
    """Compares the calls in umbp's decode steps with their limit."""
    name = f"calls in a step in which {cases.DECODING} requests decode"
    return at_most(name, DECODE_CALLS_MAX, samples[cases.DECODE_CALLS])


def _request_us(samples: cases.Samples) -> list[float]:
    return [sum(one) for one in zip(*(samples[part] for part in cases.REQUEST_PARTS), strict=True)]


def _against_fastest(what: str, limit: float, times: cases.Samples) -> list[Judged]:
    others = times.keys() - {Umbp.name, UmbpOnSockets.name, UmbpInProcess.name}
    if not others:
        return []
    fastest = min(others, key=lambda name: statistics.median(times[name]))
    return [ratio(f"{what}, against {fastest}", limit, times[Umbp.name], times[fastest])]


def _judge_queue(queue: cases.Samples, plan: Plan) -> list[Judged]:
    what = f"vLLM's step with {plan.queue_length:,} waiting requests"
    return _against_fastest(what, QUEUE_MAX, queue)


def _growth(results: Results, plan: Plan) -> list[Judged]:
    if plan.long is None:
        return []
    return [
        ratio(
            f"{plan.long:,} tokens against {plan.short:,}, {groups} groups, {ranks} ranks, "
            f"{connector}: {name}",
            GROWTH_MAX,
            samples[connector][name],
            results.requests[groups, ranks, plan.short][connector][name],
        )
        for (groups, ranks, tokens), samples in results.requests.items()
        if tokens == plan.long
        for connector, names in GROWING.items()
        for name in names
    ]


def report(results: Results, plan: Plan) -> list[str]:
    """Returns the lines of a report with tables and bars."""
    lines = []
    for (groups, ranks, tokens), by_connector in results.requests.items():
        title = f"\nmicroseconds: {tokens:,} tokens, {groups} groups, {ranks} ranks"
        medians = {name: cases.medians(samples) for name, samples in by_connector.items()}
        lines += _table_of(title, medians)
        if len(medians) > 1:
            lines += bars(
                f"\n{cases.REQUEST}, {tokens:,} tokens",
                {name: values[cases.REQUEST] for name, values in medians.items()},
                "µs",
            )
    decode = {name: cases.medians(samples) for name, samples in results.decode.items()}
    lines += bars(
        f"\n{cases.DECODE}, {cases.DECODING} requests",
        {name: values[cases.DECODE] for name, values in decode.items()},
        "µs",
    )
    lines += bars(
        f"\n{cases.DECODE_CALLS}",
        {name: values[cases.DECODE_CALLS] for name, values in decode.items()},
        "calls",
    )
    lines += bars(
        f"\n{cases.EMPTY_BYTES}",
        {name: values[cases.EMPTY_BYTES] for name, values in decode.items()},
        "B",
    )
    lines += bars(
        f"\n{cases.WAITING_REQUESTS:,} waiting requests of {plan.waiting_tokens:,} tokens",
        cases.medians(results.waiting),
        "µs",
    )
    lines += bars(
        f"\na store of {cases.STORE_BLOCKS} blocks of {cases.STORE_LAYERS} layers",
        cases.medians(results.store),
        "µs",
    )
    lines += bars(
        f"\nplanning a step while a conversation of {plan.short:,} tokens waits for room",
        cases.medians(results.waiting_hits),
        "µs",
    )
    lines += _report_queue(results.queue, plan) + _report_lost(results.lost, plan)
    return lines + _report_hosts(results.hosts) + _report_turns(results.turns)


def _table_of(title: str, medians: Mapping[str, Mapping[str, float]]) -> list[str]:
    rows: dict[str, dict[str, float]] = {}
    for connector, values in medians.items():
        for name, value in values.items():
            rows.setdefault(name, {})[connector] = value
    return table(title, rows, list(medians))


def _report_turns(by_connector: Mapping[str, cases.Samples]) -> list[str]:
    title = f"\nmicroseconds: {turns.STORED_TOKENS:,} restored and {turns.NEW_TOKENS} new tokens"
    return _table_of(title, {name: cases.medians(one) for name, one in by_connector.items()})


def _report_hosts(hosts: cases.Samples) -> list[str]:
    return bars(f"\nthe wait for a lookup with {RANKS} ranks", cases.medians(hosts), "µs")


def _report_queue(queue: cases.Samples, plan: Plan) -> list[str]:
    title = f"\nvLLM's whole step, a full engine with {plan.queue_length:,} waiting requests"
    return bars(title, cases.medians(queue), "µs")


def _report_lost(lost: cases.Samples, plan: Plan) -> list[str]:
    waiting, system = plan.lost
    title = f"\nplanning a step, {waiting:,} lost prefixes after {system:,} shared tokens"
    return bars(title, cases.medians(lost), "µs")


def _note(text: str) -> None:
    print(f"measuring {text}", file=sys.stderr, flush=True)


def _written(results: Results, judged: Sequence[Judged], plan: Plan) -> dict[str, Any]:
    found = origin(["umbp", "numpy", "pyzmq"], sys.argv[1:])
    # vLLM's distribution has another name on a CPU.
    found["packages"]["vllm"] = vllm.__version__
    return {
        **found,
        "plan": attrs.asdict(plan),
        "judged": [{**attrs.asdict(one), "verdict": one.verdict} for one in judged],
        "skipped": list(results.skipped),
        "requests": [
            {"groups": groups, "ranks": ranks, "tokens": tokens, "samples": samples}
            for (groups, ranks, tokens), samples in results.requests.items()
        ],
        "decode": results.decode,
        "waiting": results.waiting,
        "store": results.store,
        "queue": results.queue,
        "lost": results.lost,
        "hosts": results.hosts,
        "waiting_hits": results.waiting_hits,
        "turns": results.turns,
    }


def main() -> int:
    """Runs the benchmark, prints the results, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    how_much = parser.add_mutually_exclusive_group()
    how_much.add_argument("--quick", action="store_true", help="a few seconds; judges nothing")
    how_much.add_argument("--full", action="store_true", help="every size and layout")
    how_much.add_argument("--queue", action="store_true", help="only the long queue")
    how_much.add_argument("--lost", action="store_true", help="only the queue of lost prefixes")
    how_much.add_argument("--hosts", action="store_true", help="only lookups on two hosts")
    how_much.add_argument("--turn", action="store_true", help="only the turns of chats")
    parser.add_argument("--check", action="store_true", help="as without; for make bench")
    parser.add_argument("--json", type=Path, help="write all samples to this file")
    options = parser.parse_args()
    plan = QUICK if options.quick else FULL if options.full else USUAL
    with cases.settled_heap():
        if options.queue:
            results = Results({}, {}, {}, {}, (), _measure_queue(plan))
            tables, judged = _report_queue(results.queue, plan), _judge_queue(results.queue, plan)
        elif options.lost:
            results = Results({}, {}, {}, {}, (), lost=_measure_lost(plan))
            tables, judged = _report_lost(results.lost, plan), []
        elif options.hosts:
            results = Results({}, {}, {}, {}, (), hosts=_measure_hosts(plan))
            tables, judged = _report_hosts(results.hosts), []
        elif options.turn:
            results = Results({}, {}, {}, {}, (), turns=_turns(plan))
            tables, judged = _report_turns(results.turns), []
        else:
            results = measure(plan)
            tables, judged = report(results, plan), [] if options.quick else judge(results, plan)
    print("\n".join(tables))
    lines = [one.line() for one in judged] + [f"skipped {one}" for one in results.skipped]
    print("", *lines, sep="\n")
    if options.json is not None:
        text = json.dumps(_written(results, judged, plan), indent=1)
        options.json.write_text(text + "\n", encoding="utf-8")
    return 1 if any(one.is_missed for one in judged) else 0


if __name__ == "__main__":
    # vLLM and the connectors log many warnings about engines without a model.
    logging.disable(logging.WARNING)
    sys.exit(main())
