# SPDX-License-Identifier: Apache-2.0
"""Times conversations that do not fit into GPU memory, with umbp and with vLLM's own connectors.

python benchmarks/conversations [--connectors ...] [--rounds 3] [--json FILE] [--check]

In a conversation, a simulated user asks, waits for the whole answer, pauses, and asks again. Each
prompt contains the conversation so far. All engines have a model with the shape of Llama-3.1-8B and
dummy weights. In each round, all engines get the same conversations, one engine at a time.
"""

import argparse
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import attrs
import vllm

from benchmarks.common.engines import (
    EngineShape,
    checkout,
    chosen_connectors,
    connectors,
    missing_umbp,
    model_folder,
    note,
    report_missed,
    save,
    started,
    take_turns,
)
from benchmarks.common.measure import origin
from benchmarks.conversations.engine import ChatEngine
from benchmarks.conversations.load import Load
from benchmarks.conversations.report import failures, print_report

SMALL_LOAD: Final = Load(
    conversations=12,
    turns=3,
    system_tokens=256,
    first_tokens=(500, 1500),
    answer_tokens=(10, 30),
)
KV_SHARE: Final = 1 / 3
"""How much of all conversations fits into the KV memory of an engine."""
POOL_SHARE: Final = 1.2
"""How much of all conversations fits into host memory. KV of earlier rounds fills the rest, and is
evicted. KV memory holds at most half as much as host memory, even if the user lowers this share."""


def main() -> int:
    """Runs the benchmark, prints the results, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    names = ",".join(connectors(0))
    parser.add_argument("--connectors", default=names, help="names, with commas between")
    parser.add_argument(
        "--also", type=Path, action="append", default=[], help="another checkout of umbp"
    )
    parser.add_argument("--device", default="cuda", choices=("cuda", "cpu"))
    parser.add_argument("--rounds", type=int, default=3, help="of conversations, for each engine")
    parser.add_argument("--pause", type=float, default=2.5, help="mean seconds between two turns")
    parser.add_argument("--conversations", type=int, help="how many there are in a round")
    parser.add_argument(
        "--pool-share",
        type=float,
        default=POOL_SHARE,
        help="how much of all conversations fits into host memory",
    )
    parser.add_argument("--small", action="store_true", help="a tiny model, to try the program")
    parser.add_argument("--json", type=Path, help="file for all samples, written after each round")
    parser.add_argument("--check", action="store_true", help="fail when a ratio is missed")
    arguments = parser.parse_args()
    load = attrs.evolve(SMALL_LOAD if arguments.small else Load(), pause_s=arguments.pause)
    if arguments.conversations:
        load = attrs.evolve(load, conversations=arguments.conversations)
    with ExitStack() as stack:
        shape = EngineShape(
            stack.enter_context(model_folder(small=arguments.small)),
            arguments.device,
            load.max_tokens,
            int(min(KV_SHARE, arguments.pool_share / 2) * load.tokens),
        )
        if shape.kv_tokens < load.max_tokens:
            parser.error(
                f"KV memory has room for {shape.kv_tokens} tokens, and a conversation may have "
                f"{load.max_tokens}: use more --conversations or a larger --pool-share"
            )
        capacity = int(arguments.pool_share * load.tokens * shape.token_bytes)
        try:
            chosen = chosen_connectors(stack, arguments.connectors, capacity)
        except ValueError as error:
            parser.error(str(error))
        chosen += [checkout(path, capacity) for path in arguments.also]
        up = stack.enter_context(started(partial(ChatEngine, shape, load), chosen))
        if not up:
            print("no engine started")
            return 1
        samples: dict[str, list[Any]] = {}
        record = {
            "benchmark": "conversations",
            "origin": origin(["torch", "numpy"], sys.argv[1:]),
            "vllm": vllm.__version__,
            "load": attrs.asdict(load),
            "kv_tokens": shape.kv_tokens,
            "samples": samples,
        }
        for index in range(arguments.rounds):
            of_round = take_turns(up, lambda child, seed=index: child.call("round", seed))
            for name, sample in of_round.items():
                samples.setdefault(name, []).append(sample)
            note(f"round {index + 1} of {arguments.rounds}")
            save(arguments.json, record)
            print_report(record)
    missed = failures(record) + missing_umbp(chosen, up)
    return report_missed(missed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
