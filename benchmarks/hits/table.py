# SPDX-License-Identifier: Apache-2.0
"""Compares umbp with vLLM's connectors for each family of models, kind of traffic and pool.

python benchmarks/hits [--families gemma3] [--traffic agents] [--pools 4] [--seeds 0 1 2]
"""

import argparse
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

_LOAD: Final = 4
"""The traffic has this many times as many contexts as the GPU holds."""

_PEERS: Final = ("offloading", "simple")
_CONNECTORS: Final = ("umbp", "umbp-lru", *_PEERS)
_SETUPS: Final = ("memory", "shared", "disk", "drafter")
_WITH_BYTES: Final = ("shared", "disk")
"""These set-ups need real memory or files, so they run with narrow pages."""
_WHOLE: Final = (tuple(TRAFFIC), (2, 4, 16))
_BRIEF: Final = (("long-chats", "agents", "documents"), (4,))
"""The traffic and the pools that ``memory`` runs by default, and those of the other set-ups."""
_ROW: Final = "{:<13}{:<9}{:<12}{:>5}{:>30}{:>8}{:>26}  {}"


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
    add("--traffic", choices=TRAFFIC, help="default: all with memory, and three with the others")
    add("--pools", type=float, help="times the GPU's KV cache (default: 2, 4 and 16, or only 4)")
    add("--seeds", type=int, default=[0, 1, 2], help="each figure is the sum of these")
    add("--connectors", choices=_CONNECTORS, default=_CONNECTORS)
    parser.add_argument("--jobs", type=int, default=2, help="how many families run at a time")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    parser.add_argument("--reuse", type=Path, help="take the other connectors from these results")
    return parser


def _cases(given: argparse.Namespace) -> Iterator[list[Case]]:
    """Yields the cases of each engine."""
    for setup, name in itertools.product(given.setups, given.families):
        family = FAMILIES[name]
        if setup == "memory" or (family.drafter if setup == "drafter" else family.narrow):
            kinds, pools = _WHOLE if setup == "memory" else _BRIEF
            pairs = itertools.product(given.traffic or kinds, given.pools or pools)
            yield [Case(name, setup, kind, float(pool)) for kind, pool in pairs]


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
            gc.collect()
            gc.freeze()  # Or each collection would walk all these tokens.
            for case in same:
                row = [one for one in kept if one.case == case]
                row += filter(None, (_run(made, case, one, loads, hashes) for one in names))
                print(_row(case, row), flush=True)
                runs += row
            gc.unfreeze()
    return runs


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


def _row(case: Case, row: Sequence[Run]) -> str:
    runs = list(map({one.connector: one for one in row}.get, _CONNECTORS))
    shares = (f"{100 * one.computed / one.prompt:7.1f}" if one else "      -" for one in runs)
    stored = (f"{one.stored_bytes / 2**30:6.2f}" if one else "     -" for one in runs)
    *names, pool = case
    found = ratio(row)
    verdict = ("-", "") if found is None else (f"{found:.2f}", "LOST" * (found > LOST_RATIO))
    cells = (f"{pool:g}", "".join(shares), verdict[0], "".join(stored), verdict[1])
    return _ROW.format(*names, *cells).rstrip()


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
    if given.pools and min(given.pools) < 0.25:
        parser.exit(2, f"--pools has {min(given.pools):g}; give sizes of at least 0.25\n")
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


def main(arguments: Sequence[str]) -> int:
    """Prints the table. Returns 1 if umbp loses a case. vLLM must not be imported yet."""
    parser = _parser()
    given = parser.parse_args(arguments)
    kept = _checked(parser, given)
    _pretend_gpu()
    print(f"Columns of four: {', '.join(_CONNECTORS)}")
    heads = ("family", "set-up", "traffic", "pool", "computed %", "/ best", "GiB stored", "")
    print(_ROW.format(*heads).rstrip(), flush=True)
    with multiprocessing.get_context("fork").Pool(given.jobs, maxtasksperchild=1) as pool:
        engines = pool.map(partial(_run_engine, given, kept), _cases(given), chunksize=1)
    runs = [run for engine in engines for run in engine]
    if given.json:
        results = {"vllm": importlib.metadata.version("vllm"), "seeds": given.seeds, "runs": runs}
        given.json.write_text(json.dumps(results) + "\n", encoding="utf-8")
    ratios = {case: found for case, row in _by_case(runs).items() if (found := ratio(row))}
    if not ratios:
        return 0
    lost, worst = sum(one > LOST_RATIO for one in ratios.values()), max(ratios.values())
    where = ", ".join(str(one) for one in max(ratios, key=lambda case: ratios[case]))
    print(f"umbp loses {lost} of {len(ratios)} cases; the worst ratio is {worst:.2f} ({where})")
    return int(lost > 0)
