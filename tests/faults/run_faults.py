# SPDX-License-Identifier: Apache-2.0
"""Sends requests to engines while their server, network, host or store fails, with a line each.

    make faults
    make faults ARGS="--only standalone --seconds 10"
    make faults ARGS="--only 'store in'"

The exit status is 0 if, under every fault, all requests got the right answer, no scheduling step
took longer than its limit, and hits returned within three minutes of its end. A stall must also
make MORI return wrong bytes, or it proves nothing. In a store, hits must pass between two hosts,
and a user's files must stay. The checks of ``long_run.py``, which comes last, must hold, too.
"""

import argparse
import concurrent.futures
import functools
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final

import attrs

_TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(_TESTS / name) for name in ("e2e", "support", "faults", "", "..")]

import fault_hosts  # noqa: E402
import fault_lookups  # noqa: E402
import fault_stalls  # noqa: E402
import fault_stores  # noqa: E402
from engine import EngineSettings, full_blocks, prompt  # noqa: E402
from engine_process import EngineError, EngineProcess, Engines  # noqa: E402
from fault_load import LoadReport, answer_until  # noqa: E402
from fault_servers import (  # noqa: E402
    LOOKUP_TIMEOUT_MS,
    MasterServer,
    Server,
    StandaloneServer,
)
from network import why_no_hosts  # noqa: E402
from s3_server import why_no_s3  # noqa: E402
from sick_store import Fault as Sick  # noqa: E402

PROMPTS: Final = [prompt(205 + 16 * (index % 4), seed=950 + index) for index in range(16)]
"""They take 1.3 times ``POOL_BYTES``, so MORI evicts and reuses pages during each fault."""

BEFORE_S: Final = 4.0
"""How long the engines run before the fault."""

RDMA_BREAKS_S: Final = 8.0
"""The stand-in for RDMA gives up after 5 s."""

BACK_BOUND_S: Final = 180.0
"""How soon after a fault hits must return."""

STEP_BOUND_S: Final = LOOKUP_TIMEOUT_MS / 1000 + 0.25
"""The documented limit, ``lookup_timeout_ms`` for a new request, plus time for vLLM's own work."""

STANDBY_BOUND_S: Final = 2.0
"""Opening a second client of MORI may pause an engine for this long, on top of a step's bound."""

STALL_TRIES: Final = 3
"""On a very busy machine, a stall may last so long that the connection breaks instead."""


@attrs.frozen
class Fault:
    """A fault of a server, a network or a host.

    Attributes:
        name: Its name in the output.
        happens: A context manager that causes the fault, and ends it on exit.
        kills_last: Whether it kills the last engine, which then returns no report.
        at_least_s: How long it lasts even if ``--seconds`` is less.
        changes: What ``fault_stores.counts`` must show of it on some host, or it proves nothing.
    """

    name: str
    happens: Callable[[Any], AbstractContextManager[None]]
    kills_last: bool = False
    at_least_s: float = 0.0
    changes: str = ""


@attrs.frozen
class Stall:
    """A fault that must begin at one point of a transfer, and so sends its own requests."""

    name: str
    happens: Callable[[fault_stalls.FullPools], None]


@contextmanager
def _stopped(server: Server) -> Iterator[None]:
    server.stop()
    yield
    server.go_on()


@contextmanager
def _killed(server: Server) -> Iterator[None]:
    server.kill()
    yield
    server.start()


@contextmanager
def _restarted(server: Server) -> Iterator[None]:
    server.kill()
    server.start()
    yield


SERVER_FAULTS: Final = (
    Fault("none", nullcontext),
    Fault("paused (SIGSTOP), resumed", _stopped),
    Fault("killed (SIGKILL), restarted", _killed),
    Fault("restarted at once", _restarted),
)
HOST_FAULTS: Final = (
    Fault("none", nullcontext),
    Fault("the engines do not reach each other", fault_hosts.parted),
    Fault("RDMA breaks during a load", fault_hosts.rdma_cut, at_least_s=RDMA_BREAKS_S),
    Fault("RDMA breaks again, for a minute", fault_hosts.rdma_cut, at_least_s=60.0),
    Fault("an engine does not reach the master", fault_hosts.parted_from_master),
    Fault("a minute without the master", fault_hosts.master_cut_off, at_least_s=60.0),
    Fault("delay of 50 ms with jitter", fault_hosts.delayed),
    Fault("5 % of packets lost", fault_hosts.lossy),
    Fault("the master restarts", fault_hosts.master_restarts),
    Fault("a host dies during a transfer", fault_hosts.dies_while_sending, kills_last=True),
)
STALLS: Final = (
    Stall("an outage outlasts the read lease", fault_stalls.outage_outlasts_lease),
    Stall("a worker is paused inside a store", fault_stalls.paused_inside_store),
)
LOOKUP_FAULTS: Final = (
    Fault("lookups between the hosts are cut", fault_lookups.cut),
    Fault("lookups take twice their timeout", fault_lookups.too_late),
    Fault("lookups take about their timeout, 5 % of packets lost", fault_lookups.unsteady),
)


def _sick(first: Sick, second: Sick) -> Callable[[Any], AbstractContextManager[None]]:
    return lambda store: fault_stores.sick(store, first, second)


STORE_FAULTS: Final = (
    Fault("none", nullcontext, changes="bytes_read_from_disk"),
    # Only by chance does a load meet a damaged block before the small store has evicted it.
    Fault("packs are damaged", fault_stores.damaged, changes="objects_damaged", at_least_s=24.0),
    Fault("packs are torn", _sick(Sick.TEARS, Sick.TEARS), changes="objects_damaged"),
    Fault("packs are deleted", fault_stores.deleted),
    *(
        Fault(f"epochs, records and rates are {one.__name__}", small, changes="epoch")
        for one in (fault_stores.damaged, fault_stores.deleted)
        for small in [functools.partial(one, small=True)]
    ),
    Fault("it hangs", fault_stores.hung),
    Fault("listings are stale", _sick(Sick.STALE, Sick.STALE), at_least_s=15.0),
    Fault("a clock is nine days behind", _sick(Sick.NONE, Sick.BEHIND)),
    Fault("a clock is nine days ahead", _sick(Sick.AHEAD, Sick.NONE)),
    Fault("umbp reset under load", fault_stores.reset, changes="epoch"),
    Fault("a writer is killed", _sick(Sick.NONE, Sick.DIES), kills_last=True),
)
FOLDER_FAULTS: Final = (*STORE_FAULTS, Fault("the volume is full", fault_stores.full))
S3_FAULTS: Final = (
    *STORE_FAULTS,
    Fault("the bucket is full", _sick(Sick.FULL, Sick.FULL), changes="objects_not_written"),
    Fault("the server is killed, restarted", fault_stores.server_killed),
)


@attrs.frozen
class Result:
    """What the engines did under a fault.

    Attributes:
        mode: Name of the backend.
        fault: Name of the fault.
        requests: Requests that were sent.
        wrong: Answers that differ from those of an engine without umbp.
        lost: Requests that never ended.
        longest_step_s: The longest scheduling step of any engine.
        back_s: Time from the end of the fault until every engine had restored a whole prompt; None
            if one never did.
        standby_s: The longest pause for opening a second client of MORI.
        refused: Objects whose wrong bytes umbp has refused; None if the fault need not cause any.
        problems: What else has gone wrong.
    """

    mode: str
    fault: str
    requests: int
    wrong: int
    lost: int
    longest_step_s: float
    back_s: float | None
    standby_s: float = 0.0
    refused: int | None = None
    problems: tuple[str, ...] = ()

    @property
    def held(self) -> bool:
        """Whether the engines passed."""
        return (
            self.requests > 0
            and not self.wrong
            and not self.lost
            and not self.problems
            and self.refused != 0
            and self.longest_step_s <= STEP_BOUND_S + self.standby_s
            and self.standby_s <= STANDBY_BOUND_S
            and self.back_s is not None
            and self.back_s <= BACK_BOUND_S
        )

    def line(self) -> str:
        """Describes it in one line."""
        back = "never" if self.back_s is None else f"{self.back_s:.1f} s"
        standby = (
            f" and {self.standby_s * 1000:.0f} ms for a second client" if self.standby_s else ""
        )
        refused = "" if self.refused is None else f", {self.refused} wrong objects refused"
        if self.refused == self.wrong == 0:
            refused += ", so the fault did not take effect"
        return (
            f"faults: {self.mode}, {self.fault}: {self.requests} requests, {self.wrong} wrong "
            f"outputs, {self.lost} lost, longest scheduling step {self.longest_step_s * 1000:.0f} "
            f"ms (bound {STEP_BOUND_S * 1000:.0f} ms{standby}), hits back after {back}{refused}"
            + "".join(f"; {one}" for one in self.problems)
        )


def main() -> int:
    """Runs the faults."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--only", default="", metavar="TEXT", help="run only faults whose line has this text"
    )
    parser.add_argument("--seconds", type=float, default=6.0, help="how long a fault lasts")
    options = parser.parse_args()
    problem = why_no_hosts()
    results: list[Result] = []
    with tempfile.TemporaryDirectory(prefix="umbp-") as folder:
        engines = Engines(Path(folder))
        try:
            expected = functools.cache(lambda: _expected(engines))
            suffer = functools.partial(_suffer, expected=expected, seconds=options.seconds)
            servers = [
                (StandaloneServer(Path(folder), engines), SERVER_FAULTS),
                (MasterServer(Path(folder), engines), SERVER_FAULTS),
            ]
            for server, faults in servers:
                results += _run_mode(server, faults, suffer, options.only)
            if problem is None:
                hosts = fault_hosts.Hosts(Path(folder) / "hosts", PROMPTS)
                results += _run_mode(hosts, HOST_FAULTS, suffer, options.only)
                pools = fault_stalls.FullPools(Path(folder) / "full")
                results += _run_mode(pools, STALLS, _suffer_stall, options.only)
                spanning = fault_lookups.SpanningEngine(Path(folder) / "spanning")
                results += _run_mode(spanning, LOOKUP_FAULTS, suffer, options.only)
            for has_s3, faults in ((False, FOLDER_FAULTS), (True, S3_FAULTS)):
                store = fault_stores.SharedStore(Path(folder), engines, has_s3=has_s3)
                if lack := why_no_s3() if has_s3 else why_no_hosts(with_rdma=False):
                    print(f"faults: {store.mode}: skipped: {lack}")
                    continue
                in_store = functools.partial(_suffer_in_store, **suffer.keywords)
                results += _run_mode(store, faults, in_store, options.only)
        finally:
            engines.close()
    if problem is not None:
        print(f"faults: hosts: skipped: {problem}")
    import long_run  # Only now: it imports vLLM, whose settings the engines would inherit.

    held = [result.held for result in results] + long_run.report(only=options.only)
    return 0 if held and all(held) else 1


def _expected(engines: Engines) -> list[tuple[int, ...]]:
    """Returns the answers of an engine without umbp."""
    engine = engines.start(EngineSettings(backend=None))
    answers = [engine.answer(tokens).tokens for tokens in PROMPTS]
    engine.close()
    return answers


def _run_mode(
    server: Any, faults: Sequence[Fault | Stall], suffer: Callable[..., Result], only: str
) -> Iterator[Result]:
    """Yields the result of each fault."""
    faults = [fault for fault in faults if only in f"{server.mode}, {fault.name}"]
    if not faults:
        return
    print(f"{server.mode}: starting the server and its engines", flush=True)
    server.start()
    pair: list[EngineProcess] = []
    try:
        pair += server.start_engines()
        for fault in faults:
            print(f"{server.mode}: {fault.name}", flush=True)
            result = suffer(server, pair, fault)
            print(result.line(), flush=True)
            yield result
    finally:
        for process in pair:
            process.kill()
        server.end()


def _suffer(
    server: Any,
    pair: list[EngineProcess],
    fault: Fault,
    *,
    expected: Callable[[], Sequence[tuple[int, ...]]],
    seconds: float,
) -> Result:
    """Sends requests to the engines before, during and after a fault."""
    # After the fault they run as long again, plus the time that a client takes to reconnect.
    after_s = seconds + 15.0
    seconds = max(seconds, fault.at_least_s)
    until_s = time.time() + BEFORE_S + seconds + after_s
    with concurrent.futures.ThreadPoolExecutor(len(pair)) as pool:
        running = [pool.submit(_load, one, until_s) for one in pair]
        time.sleep(BEFORE_S)
        with fault.happens(server):
            time.sleep(seconds)
        over_s = time.time()
        if fault.kills_last:
            assert isinstance(running.pop().exception(), EngineError)
        reports: list[LoadReport] = [one.result() for one in running]
    back_s = [_back_s(report, over_s) for report in reports]
    while None in back_s and time.time() < over_s + BACK_BOUND_S:
        index = back_s.index(None)
        reports.append(_load(pair[index], time.time() + BEFORE_S))
        back_s[index] = _back_s(reports[-1], over_s)
    return _judge(server.mode, fault.name, reports, expected(), back_s)


def _suffer_in_store(
    store: fault_stores.SharedStore,
    pair: list[EngineProcess],
    fault: Fault,
    *,
    expected: Callable[[], Sequence[tuple[int, ...]]],
    seconds: float,
) -> Result:
    """Host memory hits under any fault, so hits are back when each host restores the other's KV."""
    answers, seconds = expected(), max(seconds, fault.at_least_s)
    store.problems.clear()
    before = [one.run(fault_stores.counts) for one in pair]
    until_s = time.time() + 2 * BEFORE_S + seconds
    with concurrent.futures.ThreadPoolExecutor(len(pair)) as pool:
        running = [pool.submit(_load, one, until_s) for one in pair]
        time.sleep(BEFORE_S)
        with fault.happens(store):
            time.sleep(seconds)
        over_s = time.time()
        if fault.kills_last and isinstance(running[-1].exception(), EngineError):
            running.pop()
            pair[-1] = store.start_engine(1)
        elif fault.kills_last:
            store.problems.append("the fault did not take effect")
        reports: list[LoadReport] = [one.result() for one in running]
    back_s = [
        time.time() - over_s if store.passes_kv(*way, over_s + BACK_BOUND_S) else None
        for way in (pair, pair[::-1])
    ]
    if name := fault.changes:
        after = [one.run(fault_stores.counts) for one in pair]
        if [one.get(name, 0) for one in before] == [one.get(name, 0) for one in after]:
            store.problems.append("the fault did not take effect")
    store.problems += (f"the user's file {one} is lost" for one in store.site.files.lost_files())
    result = _judge(store.mode, fault.name, reports, answers, back_s)
    return attrs.evolve(result, problems=tuple(store.problems))


def _suffer_stall(pools: fault_stalls.FullPools, pair: list[EngineProcess], stall: Stall) -> Result:
    """Causes a stall. Hits are back when each engine restores what the other has stored."""
    pools.reports.clear()
    before = pools.checksum_failures()
    for _ in range(STALL_TRIES):
        stall.happens(pools)
        over_s, refused = time.time(), pools.checksum_failures() - before
        back_s = [
            time.time() - over_s if pools.passes_kv(*way, over_s + BACK_BOUND_S) else None
            for way in (pair, pair[::-1])
        ]
        result = _judge(pools.mode, stall.name, pools.reports, pools.expected(), back_s)
        if refused or not result.held:
            break
        print(f"{pools.mode}: MORI has returned no wrong bytes in this try", flush=True)
    return attrs.evolve(result, refused=refused)


def _judge(
    mode: str,
    fault: str,
    reports: Sequence[LoadReport],
    expected: Sequence[tuple[int, ...]],
    back_s: Sequence[float | None],
) -> Result:
    served = [one for report in reports for one in report.served]
    return Result(
        mode=mode,
        fault=fault,
        requests=len(served),
        wrong=sum(one.tokens not in (None, expected[one.prompt_index]) for one in served),
        lost=sum(one.tokens is None for one in served),
        longest_step_s=max(report.longest_step_s for report in reports),
        back_s=None if None in back_s else max(back_s),
        standby_s=max(report.standby_s for report in reports),
    )


def _load(engine: EngineProcess | fault_lookups.SpanningEngine, until_s: float) -> LoadReport:
    if isinstance(engine, EngineProcess):
        return engine.run(answer_until, PROMPTS, until_s)
    return engine.answer_until(PROMPTS, until_s)


def _back_s(report: LoadReport, over_s: float) -> float | None:
    """Returns how long after the fault an engine first restored a whole prompt; None if never."""
    restored = (
        one.begun_s
        for one in report.served
        if one.restored_tokens == full_blocks(len(PROMPTS[one.prompt_index]))
    )
    return min((begun_s - over_s for begun_s in restored if begun_s >= over_s), default=None)


if __name__ == "__main__":
    sys.exit(main())
