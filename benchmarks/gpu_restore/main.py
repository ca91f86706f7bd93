# SPDX-License-Identifier: Apache-2.0
"""Times the restore of long prompts: the cases restore and gaps of benchmarks/serve.

python benchmarks/gpu_restore [--connectors ...] [--rounds 9] [--json FILE] [--check]
"""

import argparse
import sys
from functools import partial
from typing import Any, Final

from benchmarks.serve.cases import GAPS, RESTORE
from benchmarks.serve.main import Command, make_parser
from benchmarks.serve.record import Results

CONNECTORS: Final = "none,umbp memory,umbp shared,umbp embedded,SimpleCPUOffload,Offloading,v1/umbp"


def outline(arguments: argparse.Namespace, results: Results) -> dict[str, Any]:
    """Returns the entries for programs that know no cases. Gaps are by engine, kind and round."""
    restores, gaps = (results["cases"].get(case, {}).get("samples", {}) for case in (RESTORE, GAPS))
    return {
        "prompt_tokens": arguments.tokens,
        "tensor_parallel": arguments.tensor_parallel,
        "samples": restores,
        "gaps": {
            name: {kind: [one[kind] for one in rounds] for kind in ("quiet", "hits", "restores")}
            for name, rounds in gaps.items()
        },
    }


def main() -> int:
    """Runs the benchmark, and returns the exit status."""
    parser = make_parser(__doc__)
    parser.set_defaults(connectors=CONNECTORS, cases=f"{RESTORE},{GAPS}", rounds=9, restores=None)
    parser.set_defaults(tokens=8192, output_tokens=200)
    arguments = parser.parse_args()
    arguments.restores = arguments.restores or arguments.rounds
    return Command("gpu_restore", outline=partial(outline, arguments)).run(parser, arguments)


if __name__ == "__main__":
    sys.exit(main())
