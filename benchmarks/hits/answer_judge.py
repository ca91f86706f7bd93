# SPDX-License-Identifier: Apache-2.0
"""Judges umbp's choice of answers on random traffic, without vLLM.

python -m benchmarks.hits.answer_judge [--first 0] [--draws 300] [--gpu 0.25] [--engines 4]

``ReuseModel`` drives a plain LRU pool, which ignores priorities but obeys drops. A ratio divides
the prompt blocks that it computes by those of the better fixed policy: all answers, or none.
"""

import argparse
import heapq
import itertools
import json
import random
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import attrs
import numpy as np
import numpy.typing as npt

from benchmarks.hits.random_traffic import Bounds, Draw, Request, draw
from umbp.retention.learning import ReuseModel

Blocks: TypeAlias = npt.NDArray[np.int64]

LIMITS: Final = {"median": 1.005, "95th percentile": 1.04}
"""For whole runs."""
LATE_LIMITS: Final = {"95th percentile": 1.10}
"""For second halves."""

_FLOODS: Final = 4
_WORST_SHOWN: Final = 5
_PROGRESS_EVERY: Final = 25


@attrs.frozen(kw_only=True)
class Setup:
    """The engines on one pool.

    Attributes:
        gpu: The size of all GPU caches together, as a share of the pool.
        told: Each model is told this many times the pool's size.
        drops: Whether the pool can give up an answer. That of several engines cannot.
        is_sticky: Whether a session stays on one engine. If not, each request goes to any engine.
    """

    engines: int = 1
    gpu: float = 0
    told: float = 1
    drops: bool = True
    is_sticky: bool = False


class Result(NamedTuple):
    """The prompt blocks computed in each half, and the share of the answers' blocks stored."""

    early: int
    late: int
    stored: float


class Judged(NamedTuple):
    """The results of a draw with all answers, with none, and with umbp's choice."""

    seed: int
    every: Result
    none: Result
    rule: Result

    @property
    def whole(self) -> float:
        """The ratio of the whole run."""
        every, none, rule = (one.early + one.late for one in (self.every, self.none, self.rule))
        return rule / min(every, none)

    @property
    def late(self) -> float:
        """The ratio of the second half, to the better policy of that half."""
        return self.rule.late / min(self.every.late, self.none.late)


class Pool:
    """Evicts the block that was used longest ago, and a text from its end."""

    def __init__(self, size: int, blocks: int) -> None:
        self._free, self._numbers = size, itertools.count(1)
        self._heap: list[tuple[int, int, list[Blocks]]] = []
        # The number of each block's entry in the heap, or 0. Other entries of it are outdated.
        self._entry = np.zeros(blocks, dtype=np.int64)
        self._used = np.zeros(blocks, dtype=np.int64)

    def found(self, text: Blocks) -> int:
        """Returns how many blocks at the beginning of a text the pool has."""
        entries = self._entry[text]
        return len(text) if entries.all() else int(entries.argmin())

    def use(self, text: Blocks, now: int) -> None:
        """Stores or refreshes a text."""
        self._free -= len(text) - int(np.count_nonzero(self._entry[text]))
        self._used[text] = now
        self._place(text, now)
        while self._free < 0:
            _, number, rest = self._heap[0]
            alive = rest[0][self._entry[rest[0]] == number]
            stay = max(0, len(alive) + self._free)
            self._entry[alive[stay:]] = 0
            self._free += len(alive) - stay
            rest[0] = alive[:stay]
            if not stay:
                heapq.heappop(self._heap)

    def drop(self, blocks: Blocks) -> None:
        """Lets these blocks go before all others."""
        self._place(blocks[self._entry[blocks] > 0], -1)

    def take_back(self, blocks: Blocks) -> None:
        """Gives dropped blocks the place of their last use again."""
        if len(blocks := blocks[self._entry[blocks] > 0]):
            # They go just before the prompt that they follow.
            self._place(blocks, int(self._used[blocks].max()) - 1)

    def _place(self, blocks: Blocks, rank: int) -> None:
        self._entry[blocks] = number = next(self._numbers)
        heapq.heappush(self._heap, (rank, number, [blocks]))


def make_models(setup: Setup, gpu_size: int, pool_size: int) -> list[ReuseModel]:
    """Returns the model of each engine. ``gpu_size`` is that of one engine."""
    told = setup.told * pool_size
    own = told if setup.drops and setup.engines == 1 else 0
    return [ReuseModel(gpu_size, own, capacity=told) for _ in range(setup.engines)]


class _Load:
    """A draw's requests, each with its engine, the length of its prompt, and all its blocks."""

    def __init__(self, drawn: Draw, setup: Setup) -> None:
        self._drawn, self._setup = drawn, setup
        self._requests: list[tuple[int, int, Blocks]] = []
        balancer, numbers = random.Random(drawn.seed), np.arange(drawn.blocks)
        for one in drawn.requests:
            engine = one.session if setup.is_sticky else balancer.randrange(setup.engines)
            text = np.concatenate([numbers[p.start : p.stop] for p in (*one.prompt, one.answer)])
            self._requests.append((engine % setup.engines, len(text) - len(one.answer), text))

    def run(self, *, keeps: bool | None) -> Result:
        """Stores all answers or none. With None, umbp chooses."""
        drawn, setup = self._drawn, self._setup
        gpu_size = round(setup.gpu * drawn.pool / setup.engines)
        pool = Pool(drawn.pool, drawn.blocks)
        gpus = [Pool(gpu_size, drawn.blocks) for _ in range(setup.engines * bool(gpu_size))]
        models = make_models(setup, gpu_size, drawn.pool) if keeps is None else []
        computed, stored = [0, 0], 0
        for now, (engine, end, text) in enumerate(self._requests, 1):
            on_gpu = gpus[engine].found(text[:end]) if gpus else 0
            found = on_gpu + pool.found(text[on_gpu:end])
            computed[2 * now > len(self._requests)] += end - found
            prompt = text[:end].tolist() if models else []
            is_kept = models[engine].stores_decode_kv() if models else bool(keeps)
            kept = text if is_kept else text[:end]
            stored += len(kept) - end
            pool.use(kept, now)
            if gpus:
                gpus[engine].use(text, now)
            if models:
                model, answer = models[engine], text[end:].tolist()
                model.observe(
                    prompt,
                    answer,
                    is_kept=is_kept,
                    tokens=end,
                    found=found,
                    on_gpu=on_gpu,
                    stored=len(kept),
                )
                for one in model.take_dropped():
                    if setup.drops:
                        move = pool.drop if one.priority is None else pool.take_back
                        move(np.array(one.hashes, dtype=np.int64))
        early, late = computed
        return Result(early, late, stored / sum(len(one.answer) for one in drawn.requests))


def flooded(drawn: Draw, count: int) -> Draw:
    """Returns a draw with floods of ``count`` tiny requests, which take next to no room.

    Every other one has no block, and the rest only a system prompt.
    """
    system = range(drawn.blocks, drawn.blocks + 1)
    flood = [Request(at, -1, (system,) * (at % 2), range(0)) for at in range(count)]
    requests, gap = list(drawn.requests), len(drawn.requests) // (_FLOODS + 1)
    for at in range(_FLOODS * gap, 0, -gap):
        requests[at:at] = flood
    return attrs.evolve(drawn, requests=requests, blocks=system.stop)


def judge(drawn: Draw, setup: Setup) -> Judged:
    """Runs a draw with both fixed policies, and with umbp's choice."""
    load = _Load(drawn, setup)
    return Judged(drawn.seed, *(load.run(keeps=one) for one in (True, False, None)))


def figures(ratios: Sequence[float]) -> dict[str, float]:
    """Returns the median, the 95th percentile and the worst of some ratios."""
    median, high, worst = map(float, np.quantile(ratios, [0.5, 0.95, 1]))
    return {"median": median, "95th percentile": high, "worst": worst}


def verdict(rows: Sequence[Judged]) -> int:
    """Prints the figures. Returns 1 if one of them is above its limit."""
    is_missed = False
    for title, ratios, limits in (
        ("whole runs", {one.seed: one.whole for one in rows}, LIMITS),
        ("second halves", {one.seed: one.late for one in rows}, LATE_LIMITS),
    ):
        cells = []
        for name, value in figures(list(ratios.values())).items():
            is_above = value > limits.get(name, value)
            cells.append(f"{name} {value:.3f}" + (f" (ABOVE {limits[name]})" if is_above else ""))
            is_missed |= is_above
        worst = heapq.nlargest(_WORST_SHOWN, ratios, key=ratios.__getitem__)
        seeds = ", ".join(f"{seed} ({ratios[seed]:.2f})" for seed in worst)
        print(f"{title}: {', '.join(cells)}; worst seeds: {seeds}")
    return int(is_missed)


def _parser() -> argparse.ArgumentParser:
    prog = "benchmarks.hits.answer_judge"
    parser = argparse.ArgumentParser(prog=prog, description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("--first", type=int, default=0, help="the first seed")
    add("--draws", type=int, default=300)
    add("--seeds", type=int, nargs="+", help="run only these, and print their traffic")
    add("--gpu", type=float, default=0, help="GPU caches of this share of the pool, in all")
    add("--told", type=float, default=1, help="tell each engine this many times the pool's size")
    add("--no-drops", action="store_true", help="the pool cannot give up an answer")
    add("--engines", type=int, default=1, help="on one pool, behind a balancer that ignores KV")
    add("--sticky", action="store_true", help="a router keeps each conversation on one engine")
    add("--flood", type=int, default=0, help=f"add {_FLOODS} floods of so many tiny requests")
    add("--wave", type=int, help="let a wave have up to so many requests")
    add("--json", type=Path, help="write the results of each draw to this file")
    return parser


def _draw(seed: int, wave: int | None, flood: int) -> Draw:
    usual = Bounds()
    if wave is None:
        drawn = draw(seed)
    else:
        drawn = draw(seed, Bounds(wave=wave, half=(usual.half[0], usual.spans * wave)))
    return flooded(drawn, flood) if flood else drawn


def main(arguments: Sequence[str] | None = None) -> int:
    """Prints the figures of many draws. Returns 1 if one of them is above its limit."""
    parser = _parser()
    given = parser.parse_args(arguments)
    leasts = {"first": 0, "draws": 1, "gpu": 0, "told": 0, "engines": 1, "flood": 0, "wave": 100}
    for name, least in leasts.items():
        if (value := getattr(given, name)) is not None and not value >= least:
            parser.exit(2, f"--{name} is {value:g}; give at least {least}\n")
    if given.json and not given.json.parent.is_dir():
        parser.exit(2, f"--json is {given.json}; name a file in a folder that exists\n")
    sizes = {name: getattr(given, name) for name in ("engines", "gpu", "told")}
    setup = Setup(**sizes, drops=not given.no_drops, is_sticky=given.sticky)
    seeds, rows = given.seeds or range(given.first, given.first + given.draws), []
    for seed in seeds:
        rows.append(row := judge(drawn := _draw(seed, given.wave, given.flood), setup))
        if given.seeds:
            print(f"{drawn}\n  a pool of {drawn.pool} blocks; computed in each half:")
            for name, one in (("all", row.every), ("none", row.none), ("umbp", row.rule)):
                print(f"  {name:>6}{one.early:>9}{one.late:>9}, {one.stored:.0%} of the answers")
        elif len(rows) % _PROGRESS_EVERY == 0:
            print(f"{len(rows)} of {len(seeds)} draws", file=sys.stderr, flush=True)
    if given.json:
        results = {**attrs.asdict(setup), "draws": [one._asdict() for one in rows]}
        given.json.write_text(json.dumps(results) + "\n", encoding="utf-8")
    return verdict(rows)


if __name__ == "__main__":
    raise SystemExit(main())
