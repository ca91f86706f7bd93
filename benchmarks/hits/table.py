# SPDX-License-Identifier: Apache-2.0
"""Compares umbp with vLLM's connectors on random traffic, for each family of models.

python benchmarks/hits [--families gemma3] [--setups memory] [--traffic random] [--seeds 5]
"""

import argparse
import atexit
import gc
import importlib.metadata
import itertools
import multiprocessing
import os
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from benchmarks.hits import family_draws
from benchmarks.hits.families import FAMILIES, Plan, plan
from benchmarks.hits.rows import (
    CONNECTORS,
    PEERS,
    RANDOM,
    Case,
    Run,
    add_row,
    print_heads,
    print_row,
    read_rows,
    verdict,
    write_runs,
)
from benchmarks.hits.traffic import TRAFFIC, Query, Writer

if TYPE_CHECKING:
    from benchmarks.hits.engine import Hashes

POOL_MIN: Final = 0.25

_LOAD: Final = 4
"""Hand-made traffic has this many times as many contexts as the GPU holds."""

_DEFAULTS: Final = ("umbp", *PEERS)
_DRAWS: Final = 8
"""The draws of each engine."""
_SEEDS: Final = 0, 1, 2
"""A hand-made row is the sum of these."""
_REFUSED: Final = {("phi3", "simple")}
"""This peer does not start without a layer of full attention."""
_SETUPS: Final = ("memory", "shared", "disk", "drafter")
_WITH_BYTES: Final = ("shared", "disk")
"""These set-ups need real memory or files, so they run with narrow pages."""
_EDGE: Final = 4
"""A pool of this size is at the edge of most traffic, where connectors differ most."""
_KINDS: Final = ("llama", "gemma3", "qwen3.5")
"""One family with full attention alone, one with windows, and one with recurrent state."""
_UNDRAWN: Final[dict[tuple[str, str], tuple[float, Sequence[str]]]] = {
    ("memory", "long-chats"): (16, tuple(FAMILIES)),
    ("memory", "bursts"): (_EDGE, _KINDS),
    ("memory", "waves"): (2, _KINDS),
    ("drafter", "mixed"): (_EDGE, tuple(FAMILIES)),
}
"""The pool and the families of the hand-made rows, which have what no draw has."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="benchmarks.hits",
        description=__doc__.split("\n")[0],
        epilog="To replay a trace instead, give its file first: benchmarks.hits TRACE --help",
    )
    add = partial(parser.add_argument, nargs="+")
    add("--families", choices=FAMILIES, default=list(FAMILIES))
    add("--setups", choices=_SETUPS, default=_SETUPS, help="each runs with some of the families")
    add("--traffic", choices=(RANDOM, *TRAFFIC), help="default: random, and a few hand-made rows")
    add("--pools", type=float, help="of hand-made rows, in times the GPU's KV cache (default: 4)")
    add("--seeds", type=int, help=f"default: draws 0 to {_DRAWS - 1}; hand-made rows sum 0 to 2")
    add("--connectors", choices=CONNECTORS, default=_DEFAULTS)
    parser.add_argument("--jobs", type=int, default=2, help="how many families run at a time")
    parser.add_argument("--json", type=Path, help="write the results to this file, as they come")
    parser.add_argument("--reuse", type=Path, help="take the other connectors from these results")
    parser.add_argument("--resume", action="store_true", help="run only what --json still lacks")
    return parser


def _cases(given: argparse.Namespace) -> Iterator[list[Case]]:
    """Yields the cases of each engine. A draw gets its pool only when it runs."""
    for setup, name in itertools.product(given.setups, given.families):
        family = FAMILIES[name]
        if not (setup == "memory" or (family.drafter if setup == "drafter" else family.narrow)):
            continue
        # With drafts, an answer cannot leap, so a draw would take minutes.
        if RANDOM in (given.traffic or [RANDOM] * (setup != "drafter")):
            yield [
                Case(name, setup, f"{RANDOM} {seed}", 0) for seed in given.seeds or range(_DRAWS)
            ]
        cases: list[Case] = []
        for kind in filter(TRAFFIC.__contains__, given.traffic or TRAFFIC):
            usual, families = _UNDRAWN.get((setup, kind), (_EDGE, ()))
            if given.traffic or name in families:
                cases += (Case(name, setup, kind, float(pool)) for pool in given.pools or [usual])
        if cases:
            yield cases


def _loads(
    given: argparse.Namespace, made: Plan, cases: Sequence[Case]
) -> Iterator[tuple[Plan, Case, list[list[Query]]]]:
    """Yields each case with its plan and the requests of its runs."""
    for case in cases:
        if case.seed is None:
            writers = (Writer(f"{case.traffic} {seed}") for seed in given.seeds or _SEEDS)
            count = round(_LOAD * made.contexts)
            yield made, case, [list(TRAFFIC[case.traffic](one, count)) for one in writers]
        else:
            drawn = family_draws.draw_of(case.family, case.setup, case.seed)
            tokens = FAMILIES[case.family].drawn_tokens
            gpu, pool = family_draws.sizes(drawn, made, tokens)
            sized = case._replace(pool=round(pool / gpu, 2))
            yield made.with_gpu(gpu), sized, [family_draws.queries(drawn, tokens)]


def _run_engine(given: argparse.Namespace, kept: Sequence[Run], cases: list[Case]) -> list[Run]:
    """Runs the cases of one engine, and prints their rows. It needs a new process."""
    from benchmarks.hits.engine import Hashes

    name, setup, *_ = cases[0]
    family, has_bytes, runs = FAMILIES[name], setup in _WITH_BYTES, []
    scale = None if cases[0].seed is None else family_draws.scale_of(family)
    # That connector has neither a server nor a disk.
    names = [one for one in given.connectors if not (has_bytes and one == "umbp-lru")]
    with tempfile.TemporaryDirectory(prefix="umbp-hits-") as folder:
        os.environ["VLLM_CACHE_ROOT"] = folder
        drafts = setup == "drafter"
        first = plan(family, Path(folder), is_narrow=has_bytes, drafts=drafts, scale=scale)
        for made, case, loads in _loads(given, first, cases):
            prompt = sum(len(query.prompt) for load in loads for query in load)
            earlier = [one for one in kept if one.case.key == case.key]
            # If the traffic has changed since an earlier run, it runs again.
            row = [one for one in earlier if (one.case, one.prompt) == (case, prompt)]
            wanted = dict.fromkeys([*names, *(one.connector for one in earlier)])
            if due := [one for one in wanted if all(run.connector != one for run in row)]:
                hashes = Hashes(made, [query for load in loads for query in load])
                gc.freeze()  # Or each collection would walk all these tokens.
                row += run_case(made, case, due, loads, hashes)
            print_row(case, row)
            if given.json:
                add_row(given.json, case, row)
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
                engine = FamilyEngine(made, connector, hashes, leaps=case.seed is not None)
                counts.append(engine.run(load))
            except Hung:
                if name not in PEERS:
                    raise
                return None
    return Run(case, name, *map(sum, zip(*counts, strict=True)))


def _checked(parser: argparse.ArgumentParser, given: argparse.Namespace) -> list[Run]:
    """Refuses bad arguments. Returns the runs that need not run again."""
    if given.pools and min(given.pools) < POOL_MIN:
        parser.exit(2, f"--pools has {min(given.pools):g}; give sizes of at least {POOL_MIN}\n")
    if given.jobs < 1:
        parser.exit(2, f"--jobs is {given.jobs}; give at least 1\n")
    if given.json and not given.json.parent.is_dir():
        parser.exit(2, f"--json is {given.json}; name a file in a folder that exists\n")
    if given.seeds and min(given.seeds) < 0:
        parser.exit(2, f"--seeds has {min(given.seeds)}; give numbers of at least 0\n")
    if given.resume and not given.json:
        parser.exit(2, "--resume goes on from a file; name it with --json\n")
    if not any(_cases(given)):
        parser.exit(2, f"no family runs {', '.join(given.setups)}; omit --families\n")
    kept = _read(parser, given, "reuse") if given.reuse else []
    runs = [one for one in kept if one.connector not in given.connectors]
    runs += _read(parser, given, "json") if given.resume and given.json.exists() else []
    return list({(one.case.key, one.connector): one for one in runs}.values())


def _read(parser: argparse.ArgumentParser, given: argparse.Namespace, flag: str) -> list[Run]:
    path = getattr(given, flag)
    try:
        results, rows = read_rows(path)
        seeds = results["seeds"]
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        parser.exit(2, f"--{flag} is {path} ({error}); name a file that --json wrote\n")
    runs = [one for row in rows.values() for one in row]
    if seeds == list(given.seeds or _SEEDS):
        return runs
    if any(case.seed is None for cases in _cases(given) for case in cases):
        parser.exit(2, f"{path} has other seeds; give --seeds {' '.join(map(str, seeds))}\n")
    return [one for one in runs if one.case.seed is not None]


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
    """Prints the table. Returns 1 if umbp misses a limit. vLLM must not be imported yet."""
    parser = _parser()
    given = parser.parse_args(arguments)
    kept = _checked(parser, given)
    _pretend_gpu()
    if given.json:
        settings = {"vllm": importlib.metadata.version("vllm"), "seeds": given.seeds or _SEEDS}
        write_runs(given.json, settings, kept if given.resume else [])
    print_heads()
    with multiprocessing.get_context("fork").Pool(given.jobs, maxtasksperchild=1) as pool:
        engines = list(pool.imap(partial(_run_engine, given, kept), _cases(given)))
    return verdict(itertools.chain(*engines))
