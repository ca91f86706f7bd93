# SPDX-License-Identifier: Apache-2.0
"""Runs contenders with the umbp that this process imports.

It reads a task from each line of its input, and writes a line with the task's results.
"""

import gc
import importlib
import json
import multiprocessing
import os
import sys
import tempfile
import traceback
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Final

import attrs

import umbp
from benchmarks.hits import table
from benchmarks.hits.clock.cases import SEQS, STEP_TOKENS, Contender
from benchmarks.hits.clock.times import TIMES
from benchmarks.hits.judge.flags import as_arguments
from benchmarks.hits.judge.setups import BACKENDS, Setup, draw_setup
from benchmarks.hits.judge.verdict import OURS, OURS_WITH_DISK, Outcome

if TYPE_CHECKING:
    from benchmarks.hits.clock.models import Planned

_LEAP_TOKENS: Final = 1024
"""The scheduler hears of about this many tokens of an answer at once, which saves most steps."""
_HYBRID_BLOCK_TOKENS: Final = 64


def plan(setup: Setup, folder: Path) -> tuple["Planned", Contender]:
    """Lets vLLM plan the engine of a set-up. Also returns a contender with its limits."""
    from benchmarks.hits.clock.models import ROOM_TOKENS, Planned

    arguments = {"max_num_seqs": SEQS, "max_num_batched_tokens": STEP_TOKENS}
    arguments |= as_arguments(setup.flags)  # type: ignore[arg-type]
    if not arguments.get("enable_chunked_prefill", True):
        arguments["max_num_batched_tokens"] = setup.longest_tokens + ROOM_TOKENS
    model = Planned(
        setup.family,
        folder,
        setup.contexts * setup.typical_tokens,
        arguments.get("block_size", _HYBRID_BLOCK_TOKENS),
        setup.longest_tokens,
        contexts=setup.contexts,
        arguments=arguments,
    )
    leap = max(1, _LEAP_TOKENS // model.blocks.tokens)
    model.blocks = attrs.evolve(model.blocks, stand_for_small=False, leap=leap)
    seqs, step = arguments["max_num_seqs"], arguments["max_num_batched_tokens"]
    return model, Contender(OURS, seqs=seqs, step=step, sticky=True)


def _run(setup: Setup, seed: int, model: "Planned", contender: Contender) -> Outcome:
    from benchmarks.hits.judge.clients import ClassRun

    begun_s = sum(os.times()[:4])
    run = ClassRun(setup, seed, model.blocks.hash_tokens)
    try:
        with run.started(model, TIMES[setup.family], contender, setup.pool, setup.engines):
            figures, error = run.play(), ""
    except Exception as failure:  # vLLM's connectors refuse some flags, and hang with others.
        if contender.connector in BACKENDS.values():
            traceback.print_exc()
        figures, error = None, repr(failure)[:200]
    return Outcome(figures, error, round(sum(os.times()[:4]) - begun_s, 1))


def run_task(number: int, seed: int, names: Sequence[str]) -> list[dict[str, object]]:
    """Runs a draw with each of these connectors. It needs a new process."""
    setup = draw_setup(number)
    with tempfile.TemporaryDirectory(prefix="umbp-hits-") as folder:
        os.environ["VLLM_CACHE_ROOT"] = folder
        model, limits = plan(setup, Path(folder))
        gc.freeze()  # Or each collection would walk the plan.
        ours = attrs.evolve(limits, connector=BACKENDS[setup.backend])
        own = {OURS: ours, OURS_WITH_DISK: attrs.evolve(ours, disk=setup.disk)}
        contenders = (own.get(name) or attrs.evolve(limits, connector=name) for name in names)
        return [attrs.asdict(_run(setup, seed, model, one)) for one in contenders]


def main() -> None:
    """Serves tasks until the input ends."""
    if not Path(umbp.__file__).is_relative_to(Path.cwd()):
        raise SystemExit(f"umbp comes from {umbp.__file__}, and not from {Path.cwd()}")
    # Whatever vLLM prints must not get among the results.
    results = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    table._pretend_gpu()
    importlib.import_module("benchmarks.hits.judge.clients")
    for line in sys.stdin:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
            outcomes = process.submit(run_task, *json.loads(line)).result()
        print(json.dumps(outcomes), file=results, flush=True)


if __name__ == "__main__":
    main()
