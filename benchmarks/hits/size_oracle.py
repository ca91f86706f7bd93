# SPDX-License-Identifier: Apache-2.0
"""Judges the engines' verdict on a pool's size by a second run with a larger pool.

python -m benchmarks.hits.size_oracle [--first 0] [--draws 200] [--only NAME] [--json FILE]

Each draw has random traffic, a family of models, and one or several engines on vLLM's scheduler.
"""

import argparse
import contextlib
import gc
import importlib.util
import itertools
import json
import multiprocessing
import os
import random
import sys
import tempfile
from collections import Counter, deque
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from benchmarks.hits import family_draws, table
from benchmarks.hits.families import FAMILIES, Plan, plan
from benchmarks.hits.random_traffic import Bounds, draw
from benchmarks.hits.result_files import replace_text
from benchmarks.hits.traffic import Query
from umbp.connector.reporting.metric_table import CAUSES, recent
from umbp.connector.reporting.size_verdict import SizeVerdict, verdict_of

if TYPE_CHECKING:
    from benchmarks.hits.engine import Hashes

TIMES: Final = 4
"""The larger pool has this many times the size."""

TOO_SMALL: Final = SizeVerdict.TOO_SMALL.words
SAVED_MIN, SAVED_MAX = 0.02, 0.2
"""If the larger pool saves less, the pool is not too small. If it saves more, it is."""

_BOUNDS: Final = Bounds(wave=100, half=(80, 160), spans=2, longest=family_draws.BOUNDS.longest)
_POOL_SHARES: Final = 0.4, 1.5
"""The pool is a share of the draw's, so that both verdicts are common."""

_WEIGHTS: Final = {"umbp": 5, "umbp-shared": 4, "umbp-disk": 1}
_EMBEDDED: Final = "umbp-embedded"
_EMBEDDED_SHARE: Final = 0.1
"""So many draws use MORI's real pool."""


class Deployment(NamedTuple):
    """The engines of a draw. ``connector`` is a name of ``open_connectors``."""

    family: str
    connector: str
    engines: int
    is_sticky: bool

    @classmethod
    def of(cls, seed: int) -> "Deployment":
        """Returns that of a seed. Only some families have pages that are small enough to copy."""
        dice = random.Random(f"deployment {seed}")
        (connector,) = dice.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
        if random.Random(f"embedded {seed}").random() < _EMBEDDED_SHARE:
            connector = _EMBEDDED
        able = [name for name, one in FAMILIES.items() if one.narrow or connector == "umbp"]
        engines = dice.choice([1, 2, 3, 4] if connector == "umbp-shared" else [1, 1, 1, 2])
        return cls(dice.choice(able), connector, engines, dice.random() < 1 / 3)

    @property
    def has_bytes(self) -> bool:
        """Whether its pool needs real memory or files."""
        return self.connector != "umbp"


class Judged(NamedTuple):
    """The first run's prefill tokens by cause and its verdict, and what each run has computed."""

    seed: int
    capacity: int
    other: int
    unknown: int
    verdict: str
    computed: int
    computed_by_larger: int
    times: int = TIMES

    @property
    def share(self) -> float:
        """What the panel shows."""
        return self.capacity / (self.capacity + self.other + self.unknown)

    @property
    def saved(self) -> float:
        """The share of the prefill that the larger pool has saved."""
        return 1 - self.computed_by_larger / self.computed

    @property
    def is_wrong(self) -> bool:
        """Whether the verdict is wrong by a wide margin."""
        (verdict,) = (one for one in SizeVerdict if one.words == self.verdict)
        if verdict.costs_hits:
            return self.saved < SAVED_MIN
        return verdict is not SizeVerdict.UNKNOWN and self.saved >= SAVED_MAX

    def __str__(self) -> str:
        family, connector, engines, is_sticky = Deployment.of(self.seed)
        routing = "" if engines == 1 else "sticky" if is_sticky else "random"
        figures = f"{self.share:>8.1%} {self.saved:>6.1%}  {self.verdict}"
        head = f"{self.seed:>5} {family:<12} {connector:<13} {engines} {routing:<6}"
        larger = f"  (with {self.times} times the pool)" * (self.times != TIMES)
        return f"{head} {figures}{larger}{'  WRONG' * self.is_wrong}"


def _run(
    made: Plan, where: Deployment, blocks: int, load: Sequence[Query], hashes: "Hashes"
) -> Counter[str]:
    """Returns the sums of the gauges of all engines, each of which has a pool of ``blocks``."""
    from benchmarks.hits.connectors import open_connectors
    from benchmarks.hits.engine import FamilyEngine, play

    counts, dice = Counter[str](), random.Random(0)
    with contextlib.ExitStack() as stack:
        opened = open_connectors(where.connector, blocks, where.engines, made.block_bytes)
        connectors = stack.enter_context(opened)
        engines = [FamilyEngine(made, one, hashes, leaps=True) for one in connectors]
        for engine in engines:
            stack.enter_context(engine.started())

        def route(query: Query) -> FamilyEngine:
            is_sticky, count = where.is_sticky, len(engines)
            return engines[hash(query.conversation) % count if is_sticky else dice.randrange(count)]

        play(engines, deque(load), route)
        for engine, connector in zip(engines, connectors, strict=True):
            (worker,) = connector.workers  # type: ignore[attr-defined]
            counts.update(_gauges(engine.scheduler.connector, worker), computed=engine.computed)
    return counts


def _gauges(scheduler: Any, worker: Any) -> dict[str, int]:
    """Returns the gauges of an engine's last report. New reporters make theirs at once."""
    from umbp.connector.reports import SchedulerReports, WorkerReports

    backend = scheduler._backend_name
    reports = SchedulerReports(scheduler.scheduler_side, backend, "host")
    reports.note_workers(WorkerReports(worker.worker_side, backend, "host").take())
    stats = reports.take()
    assert stats is not None
    (side,) = stats.data[backend]["gauges"].values()
    return dict(side["values"])


def _pool_blocks(where: Deployment, drawn_blocks: float, gpu_blocks: int) -> int:
    """Returns an engine's share. Only an exclusive pool may be smaller than the GPU's KV cache."""
    return max(round(drawn_blocks / where.engines), gpu_blocks * where.has_bytes)


def _judge(first: Plan, seed: int) -> Judged:
    from benchmarks.hits.engine import Hashes

    where = Deployment.of(seed)
    drawn, tokens = draw(seed, _BOUNDS, "size oracle"), FAMILIES[where.family].drawn_tokens
    gpu, pool = family_draws.sizes(drawn, first, tokens)
    made = first.with_gpu(max(first.least_blocks, gpu // where.engines))
    share = random.Random(seed).uniform(*_POOL_SHARES)
    blocks = _pool_blocks(where, pool * share, made.scheduler_cache.num_blocks)
    load = family_draws.queries(drawn, tokens)
    hashes = Hashes(made, load)
    gc.freeze()  # Or each collection would walk all these tokens.
    own, larger = (_run(made, where, one, load, hashes) for one in (blocks, TIMES * blocks))
    capacity, other, unknown = (own[recent(cause)] for cause in CAUSES)
    verdict = (verdict_of(own) or SizeVerdict.UNKNOWN).words
    judged = Judged(seed, capacity, other, unknown, verdict, own["computed"], larger["computed"])
    if where.connector == _EMBEDDED and judged.is_wrong and judged.verdict == TOO_SMALL:
        # LRU gains nothing until the pool spans the reuse, so a far too small one needs more.
        largest = _run(made, where, TIMES**2 * blocks, load, hashes)
        return judged._replace(computed_by_larger=largest["computed"], times=TIMES**2)
    return judged


def _model_of(seed: int) -> tuple[str, bool]:
    where = Deployment.of(seed)
    return where.family, where.has_bytes


def _judge_model(seeds: Sequence[int]) -> list[Judged]:
    """Judges draws that have one model. It needs a new process."""
    name, has_bytes = _model_of(seeds[0])
    family, judged = FAMILIES[name], []
    with tempfile.TemporaryDirectory(prefix="umbp-hits-") as folder:
        os.environ["VLLM_CACHE_ROOT"] = folder
        scale = family_draws.scale_of(family)
        first = plan(family, Path(folder), is_narrow=has_bytes, drafts=False, scale=scale)
        for seed in seeds:
            judged.append(_judge(first, seed))
            print(judged[-1], flush=True)
    return judged


def summary(judged: Sequence[Judged]) -> str:
    """Says how often each verdict was given, and what the larger pool has saved there."""
    lines = []
    for verdict in (one.words for one in SizeVerdict):
        if saved := [one.saved for one in judged if one.verdict == verdict]:
            span = f"{min(saved):.1%} to {max(saved):.1%}"
            lines.append(f"{verdict}: {len(saved)} draws, in which the larger pool saves {span}")
    wrong = sum(one.is_wrong for one in judged)
    return "\n".join([*lines, f"{wrong} of {len(judged)} verdicts are wrong by a wide margin"])


def main(arguments: Sequence[str]) -> int:
    """Prints a row for each draw. Returns 1 for a wrong verdict. vLLM must not be imported yet."""
    parser = argparse.ArgumentParser(prog=__spec__.name, description=__doc__.split("\n")[0])
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--draws", type=int, default=200)
    parser.add_argument("--only", choices=[*_WEIGHTS, _EMBEDDED], help="leave out other draws")
    parser.add_argument("--jobs", type=int, default=2, help="how many models run at a time")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    given = parser.parse_args(arguments)
    for name, least in (("first", 0), ("draws", 1), ("jobs", 1)):
        if (value := getattr(given, name)) < least:
            parser.exit(2, f"--{name} is {value}; give at least {least}\n")
    if given.json and not given.json.parent.is_dir():
        parser.exit(2, f"--json is {given.json}; name a file in a folder that exists\n")
    names = {given.only} if given.only else {*_WEIGHTS, _EMBEDDED}
    if _EMBEDDED in names and not importlib.util.find_spec("mori"):
        if given.only:
            parser.exit(2, f"--only is {given.only}, which needs MORI; install it\n")
        print(f"MORI is not installed, so the draws of {_EMBEDDED} are left out")
        names.remove(_EMBEDDED)
    table._pretend_gpu()
    drawn = range(given.first, given.first + given.draws)
    seeds = sorted((one for one in drawn if Deployment.of(one).connector in names), key=_model_of)
    models = [list(group) for _, group in itertools.groupby(seeds, _model_of)]
    print(f"{'seed':>5} {'family':<12} {'connector':<13} engines  capacity  saved  verdict")
    with multiprocessing.get_context("fork").Pool(given.jobs, maxtasksperchild=1) as pool:
        judged = sorted(itertools.chain(*pool.imap(_judge_model, models)))
    if given.json:
        rows = ",\n".join(json.dumps(one._asdict()) for one in judged)
        replace_text(given.json, f"[\n{rows}\n]\n")
    print(summary(judged))
    return int(any(one.is_wrong for one in judged))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
