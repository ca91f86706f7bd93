# SPDX-License-Identifier: Apache-2.0
"""Times conversations: benchmarks/serve, with other defaults.

python benchmarks/conversations [--connectors ...] [--cases ...] [--rounds 3] [--json FILE]
python benchmarks/conversations --summary
"""

import sys
from typing import Any, Final

from benchmarks.gpu_restore.main import CONNECTORS
from benchmarks.serve.cases import RESTORE
from benchmarks.serve.engines import FLOOR
from benchmarks.serve.main import Command, make_parser
from benchmarks.serve.record import Results
from benchmarks.serve.targets import MIN_ROUNDS

SUMMARY: Final = {
    "umbp memory": (RESTORE, "chat", "agent", "no_hits"),
    FLOOR: ("no_hits", "chat", "agent"),
    "SimpleCPUOffload": (RESTORE, "chat", "agent"),
    "umbp embedded": (RESTORE,),
    "Offloading": (RESTORE, "chat", "agent"),
    "none": (RESTORE, "chat"),
    "umbp standalone": (RESTORE,),
}
"""The cases that each engine runs with ``--summary``."""


def outline(results: Results) -> dict[str, Any]:
    """Returns the entries for programs that know no cases."""
    chat = results["cases"].get("chat", {})
    sizes = [memory["kv_tokens"] for memory in chat.get("memory", {}).values()]
    return {"kv_tokens": min(sizes), **chat} if sizes else {}


def main() -> int:
    """Runs the benchmark, and returns the exit status."""
    parser = make_parser(__doc__)
    parser.set_defaults(rounds=None)
    arguments = parser.parse_args()
    is_quick = arguments.summary and not arguments.check
    arguments.rounds = arguments.rounds or (1 if is_quick else MIN_ROUNDS)
    if not arguments.summary:
        arguments.connectors = arguments.connectors or f"{CONNECTORS},{FLOOR}"
    if arguments.summary or arguments.cases:
        return Command("conversations", SUMMARY).run(parser, arguments)
    return Command("conversations", outline=outline).run(parser, arguments)


if __name__ == "__main__":
    sys.exit(main())
