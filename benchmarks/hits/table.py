# SPDX-License-Identifier: Apache-2.0
"""Compares umbp with vLLM's connectors for each family of models, kind of traffic and pool.

python benchmarks/hits [--families gemma3] [--traffic agents] [--pools 4] [--seeds 0 1 2]
"""

import argparse
import atexit
import gc
import importlib.metadata
import itertools
import json
import multiprocessing
import os
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from benchmarks.hits.families import FAMILIES, Plan, plan
from benchmarks.hits.traffic import TRAFFIC, Query, Writer

if TYPE_CHECKING:
    from benchmarks.hits.engine import Hashes

LOST_RATIO: Final = 1.05
"""umbp loses a case if it computes more than this many times the tokens of the best peer."""

POOL_MIN: Final = 0.25

_LOAD: Final = 4
"""The traffic has this many times as many contexts as the GPU holds."""

_PEERS: Final = ("offloading", "simple")
_DEFAULTS: Final = ("umbp", *_PEERS)
CONNECTORS: Final = ("umbp", "umbp-lru", *_PEERS)
_REFUSED: Final = {("phi3", "simple")}
"""This peer does not start without a layer of full attention."""
_SETUPS: Final = ("memory", "shared", "disk", "drafter")
_WITH_BYTES: Final = ("shared", "disk")
"""These set-ups need real memory or files, so they run with narrow pages."""
_EDGE: Final = 4
"""A pool of this size is at the edge of most traffic, where connectors differ most."""
_ALL: Final = tuple(FAMILIES)
_KINDS: Final = ("llama", "gemma3", "qwen3.5")
"""One family with full attention alone, one with windows, and one with recurrent state."""
_POOLS: Final[dict[str, dict[float, Sequence[str]]]] = {
    "chats": {2: _KINDS, _EDGE: _ALL},
    "long-chats": {2: _ALL, _EDGE: _ALL, 16: _ALL},
    "long-agents": {_EDGE: _KINDS},
    "samples": {_EDGE: _ALL, 8: ("qwen3.5",)},
    "documents": {2: _KINDS, _EDGE: _ALL},
    "long-documents": {_EDGE: _ALL, 8: ("qwen3.5",)},
    "waves": {2: _ALL},
}
"""The families that run a kind of traffic with each pool. Other kinds run all at the edge."""
_BRIEF: Final = ("mixed",)
"""The traffic of the set-ups other than ``memory``."""
_ROW: Final = "{:<13}{:<9}{:<15}{:>5}{:>30}{:>8}{:>30}  {}"


class Case(NamedTuple):
    """A row of the table. ``pool`` is in multiples of the GPU's KV cache."""

    family: str
    setup: str
    traffic: str
    pool: float


class Run(NamedTuple):
    """What one connector has counted in a case, summed over all seeds."""

    case: Case
    connector: str
    prompt: int
    computed: int
    stored_bytes: int


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="benchmarks.hits",
        description=__doc__.split("\n")[0],
        epilog="To replay a trace instead, give its file first: benchmarks.hits TRACE --help",
    )
    add = partial(parser.add_argument, nargs="+")
    add("--families", choices=FAMILIES, default=list(FAMILIES))
    add("--setups", choices=_SETUPS, default=_SETUPS, help="each runs with some of the families")
    add("--traffic", choices=TRAFFIC, help="default: all with memory, and mixed with the others")
    add("--pools", type=float, help="times the GPU's KV cache (default: 4, and more for some rows)")
    add("--seeds", type=int, default=[0, 1, 2], help="each figure is the sum of these")
    add("--connectors", choices=CONNECTORS, default=_DEFAULTS)
    parser.add_argument("--jobs", type=int, default=2, help="how many families run at a time")
    parser.add_argument("--json", type=Path, help="write the results to this file, as they come")
    parser.add_argument("--reuse", type=Path, help="take the other connectors from these results")
    return parser


def _cases(given: argparse.Namespace) -> Iterator[list[Case]]:
    """Yields the cases of each engine."""
    for setup, name in itertools.product(given.setups, given.families):
        family = FAMILIES[name]
        if setup == "memory" or (family.drafter if setup == "drafter" else family.narrow):
            cases: list[Case] = []
            for kind in given.traffic or (TRAFFIC if setup == "memory" else _BRIEF):
                usual = _POOLS.get(kind, {_EDGE: _ALL}) if setup == "memory" else {_EDGE: _ALL}
                pools = [pool for pool, families in usual.items() if name in families]
                if pools or given.traffic:
                    pools = given.pools or pools or [_EDGE]
                    cases += (Case(name, setup, kind, float(pool)) for pool in pools)
            yield cases


def _run_engine(given: argparse.Namespace, kept: Sequence[Run], cases: list[Case]) -> list[Run]:
    """Runs the cases of one engine, and prints their rows. It needs a new process."""
    from benchmarks.hits.engine import Hashes

    name, setup, *_ = cases[0]
    has_bytes, runs = setup in _WITH_BYTES, []
    # These two keep their host memory in the order of LRU anyway.
    names = [one for one in given.connectors if not (has_bytes and one == "umbp-lru")]
    with tempfile.TemporaryDirectory(prefix="umbp-hits-") as folder:
        os.environ["VLLM_CACHE_ROOT"] = folder
        made = plan(FAMILIES[name], Path(folder), is_narrow=has_bytes, drafts=setup == "drafter")
        for kind, same in itertools.groupby(cases, lambda case: case.traffic):
            writers = (Writer(f"{kind} {seed}") for seed in given.seeds)
            loads = [list(TRAFFIC[kind](one, round(_LOAD * made.contexts))) for one in writers]
            hashes = Hashes(made, [query for load in loads for query in load])
            prompt = sum(len(query.prompt) for load in loads for query in load)
            gc.freeze()  # Or each collection would walk all these tokens.
            for case in same:
                earlier = [one for one in kept if one.case == case]
                row = [one for one in earlier if one.prompt == prompt]
                # The traffic has changed since these ran.
                due = names + [one.connector for one in earlier if one not in row]
                row += run_case(made, case, due, loads, hashes)
                print_row(case, row)
                runs += row
    return runs


def run_case(
    made: Plan, case: Case, names: Iterable[str], loads: Sequence[Sequence[Query]], hashes: "Hashes"
) -> list[Run]:
    """Runs a case with each of these connectors that can run it."""
    gc.collect()
    able = (one for one in names if (case.family, one) not in _REFUSED)
    return list(filter(None, (_run(made, case, one, loads, hashes) for one in able)))


def _run(
    made: Plan, case: Case, name: str, loads: Sequence[Sequence[Query]], hashes: "Hashes"
) -> Run | None:
    """Returns None if a peer hangs, as vLLM's can with sliding windows on a small GPU."""
    from benchmarks.hits.connectors import open_connectors
    from benchmarks.hits.engine import FamilyEngine, Hung

    opened = f"umbp-{case.setup}" if name == "umbp" and case.setup in _WITH_BYTES else name
    blocks, counts = int(case.pool * made.scheduler_cache.num_blocks), []
    for load in loads:
        with open_connectors(opened, blocks, 1, made.block_bytes) as (connector,):
            try:
                counts.append(FamilyEngine(made, connector, hashes).run(load))
            except Hung:
                if name not in _PEERS:
                    raise
                return None
    return Run(case, name, *map(sum, zip(*counts, strict=True)))


def ratio(row: Iterable[Run]) -> float | None:
    """Returns the tokens that umbp computes in a case, over those of the best peer."""
    computed = {one.connector: one.computed for one in row}
    peers = [computed[name] for name in _PEERS if name in computed]
    return computed["umbp"] / min(peers) if peers and "umbp" in computed else None


def print_heads() -> None:
    """Prints the names of the columns."""
    print(f"Columns of four: {', '.join(CONNECTORS)}")
    heads = ("family", "set-up", "traffic", "pool", "computed %", "/ best", "GiB stored", "")
    print(_ROW.format(*heads).rstrip(), flush=True)


def print_row(case: Case, row: Sequence[Run]) -> None:
    """Prints the runs of a case."""
    runs = list(map({one.connector: one for one in row}.get, CONNECTORS))
    shares = (f"{100 * one.computed / one.prompt:7.1f}" if one else "      -" for one in runs)
    stored = (f"{one.stored_bytes / 2**30:7.2f}" if one else "      -" for one in runs)
    *names, pool = case
    found = ratio(row)
    judged = ("-", "") if found is None else (f"{found:.2f}", "LOST" * (found > LOST_RATIO))
    cells = (f"{pool:g}", "".join(shares), judged[0], "".join(stored), judged[1])
    print(_ROW.format(*names, *cells).rstrip(), flush=True)


def read_rows(path: Path) -> tuple[dict[str, Any], dict[Case, list[Run]]]:
    """Returns the settings in a file of results, and the runs of each case."""
    results = json.loads(path.read_text(encoding="utf-8"))
    return results, _by_case(Run(Case(*case), *rest) for case, *rest in results.pop("runs"))


def _by_case(runs: Iterable[Run]) -> dict[Case, list[Run]]:
    rows: dict[Case, list[Run]] = {}
    for run in runs:
        rows.setdefault(run.case, []).append(run)
    return rows


def _checked(parser: argparse.ArgumentParser, given: argparse.Namespace) -> list[Run]:
    """Refuses bad arguments. Returns the runs to reuse."""
    if given.pools and min(given.pools) < POOL_MIN:
        parser.exit(2, f"--pools has {min(given.pools):g}; give sizes of at least {POOL_MIN}\n")
    if given.jobs < 1:
        parser.exit(2, f"--jobs is {given.jobs}; give at least 1\n")
    if given.json and not given.json.parent.is_dir():
        parser.exit(2, f"--json is {given.json}; name a file in a folder that exists\n")
    if not any(_cases(given)):
        parser.exit(2, f"no family runs {', '.join(given.setups)}; omit --families\n")
    if given.reuse is None:
        return []
    try:
        results, rows = read_rows(given.reuse)
        seeds = results["seeds"]
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        parser.exit(2, f"--reuse is {given.reuse} ({error}); name a file that --json wrote\n")
    if seeds != given.seeds:
        parser.exit(2, f"{given.reuse} has other seeds; give --seeds {' '.join(map(str, seeds))}\n")
    return [one for row in rows.values() for one in row if one.connector not in given.connectors]


def _pretend_gpu() -> None:
    """Imports vLLM once for all engines."""
    from umbp.connector.vllm_compat.pretend_gpu import pretend_gpu

    os.environ.update(HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1", TRANSFORMERS_VERBOSITY="error")
    os.environ.setdefault("VLLM_LOGGING_LEVEL", "ERROR")
    pretend_gpu()
    for module in ("vllm.v1.engine.core", "benchmarks.hits.engine"):
        importlib.import_module(module)
    gc.freeze()
    atexit.register(gc.unfreeze)  # Or Triton would report its frozen objects as leaks.


def main(arguments: Sequence[str]) -> int:
    """Prints the table. Returns 1 if umbp loses a case. vLLM must not be imported yet."""
    parser = _parser()
    given = parser.parse_args(arguments)
    kept = _checked(parser, given)
    _pretend_gpu()
    print_heads()
    runs: list[Run] = []
    results = {"vllm": importlib.metadata.version("vllm"), "seeds": given.seeds, "runs": runs}
    with multiprocessing.get_context("fork").Pool(given.jobs, maxtasksperchild=1) as pool:
        for engine in pool.imap(partial(_run_engine, given, kept), _cases(given)):
            runs += engine
            if given.json:
                given.json.write_text(json.dumps(results) + "\n", encoding="utf-8")
    return verdict(runs)


def verdict(runs: Iterable[Run]) -> int:
    """Prints how many cases umbp loses. Returns 1 if it loses any."""
    ratios = {case: found for case, row in _by_case(runs).items() if (found := ratio(row))}
    if not ratios:
        return 0
    lost, worst = sum(one > LOST_RATIO for one in ratios.values()), max(ratios.values())
    where = ", ".join(str(one) for one in max(ratios, key=lambda case: ratios[case]))
    print(f"umbp loses {lost} of {len(ratios)} cases; the worst ratio is {worst:.2f} ({where})")
    return int(lost > 0)
