# SPDX-License-Identifier: Apache-2.0
"""Runs new random scenarios for a given time. The exit status is 1 if any fails.

make soak
make soak ARGS="--minutes 60"
make soak ARGS="--seed 1200 --count 1"      # one scenario again
make soak ARGS="--digests --count 300"      # to compare two checkouts
make soak ARGS="--engines"                  # real engines in place of the simulator
make soak ARGS="--store"                    # only the seeds with a store, also with --engines
"""

import argparse
import gc
import itertools
import logging
import os
import secrets
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

_INTERRUPTED = 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns 1 if a scenario has failed, 130 after Ctrl-C without a failure, and else 0."""
    options = _parse(arguments)
    if options.digests:
        _print_digests(options.seed or 0, options.count or 100)
        return 0
    first = secrets.randbelow(10**6) * 10**6 if options.seed is None else options.seed
    if options.engines:
        from soak.engines.campaign import soak
        from soak.engines.scenario import backend_of, has_store

        chosen = filter(
            lambda one: options.backend in (None, backend_of(one)), itertools.count(first)
        )
        chosen = filter(has_store, chosen) if options.store else chosen
        seeds = itertools.islice(chosen, options.count)
        has_failed, was_interrupted = soak(seeds, first, options.jobs, 60 * options.minutes)
        return 1 if has_failed else _INTERRUPTED if was_interrupted else 0
    logging.disable()  # Planned faults would fill the screen.
    import vllm

    from lab.releases import vllm_is_before
    from soak.campaign import Campaign
    from soak.models import plans_folder
    from soak.pairs import all_pairs
    from soak.summary import Summary
    from soak.worker import Settings, draws_store

    chosen = (one for one in itertools.count(first) if draws_store(one) or not options.store)
    seeds = itertools.islice(chosen, options.count)
    print(
        f"soak: vLLM {vllm.__version__}, seeds from {first}, {options.jobs} at a time", flush=True
    )
    if not (options.quick or vllm_is_before(0, 35)):
        plans_folder()  # Once, and not in each worker.
    summary, status = Summary(all_pairs(is_quick=options.quick)), 0
    settings = Settings(options.limit_s, options.shrink_s, options.quick)
    gc.freeze()  # The collector would look through PyTorch and vLLM again and again.
    try:
        Campaign(seeds, settings, summary).run(options.jobs, 60 * options.minutes)
    except KeyboardInterrupt:
        status = _INTERRUPTED
    finally:
        gc.unfreeze()  # Otherwise Triton reports leaks at the exit.
    print(summary.text(), flush=True)
    if options.all_pairs and (unmet := summary.unmet_pairs()):
        print(f"soak: {len(unmet):,} pairs of a family and a feature were not met", flush=True)
        status = status or 1
    return 1 if summary.findings else status


def _print_digests(first: int, count: int) -> None:
    logging.disable()
    from soak.generator import draw, draw_lossless
    from soak.runner import run

    for seed in range(first, first + count):
        outcome = run((draw if seed % 3 else draw_lossless)(seed, is_quick=True))
        print(seed, outcome.steps, outcome.digest, flush=True)


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="soak", description=__doc__.partition("\n")[0])
    add, cores = parser.add_argument, len(os.sched_getaffinity(0))
    add("--minutes", type=_positive(float), default=10, help="how long to run (default: 10)")
    add("--seed", type=int, help="the first seed (default: a new one)")
    add("--count", type=_positive(int), help="stop after this many scenarios")
    add("--jobs", type=_positive(int), default=cores, help="processes (default: one for each core)")
    add("--engines", action="store_true", help="run real engines in place of the simulator")
    add("--store", action="store_true", help="skip the seeds without a store")
    add = parser.add_argument_group("only with --engines").add_argument
    add("--backend", choices=("memory", "shared"), help="skip the seeds of the other backend")
    add = parser.add_argument_group("only for the simulator").add_argument
    add("--quick", action="store_true", help="draw no real models and no real pools")
    add("--digests", action="store_true", help="only print a checksum of each quick scenario")
    add("--all-pairs", action="store_true", help="fail unless each family has met each feature")
    add("--limit-s", type=_positive(float), default=300, help="for one scenario (default: 300)")
    add("--shrink-s", type=_positive(float), default=120, help="for each finding (default: 120)")
    options = parser.parse_args(arguments)
    if options.store and (options.quick or options.digests):
        parser.error("a quick scenario has no store; remove --store")
    return options


def _positive(kind: type) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not 0 < (value := kind(text)) < 1e9:
            raise argparse.ArgumentTypeError(f"{text} is out of range; give a number above 0")
        return value

    return number


if __name__ == "__main__":
    tests = Path(__file__).resolve().parents[1]
    sys.path[0:1] = map(str, (tests.parent, tests, tests / "support"))
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(_INTERRUPTED)
