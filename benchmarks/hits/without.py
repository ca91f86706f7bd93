# SPDX-License-Identifier: Apache-2.0
"""Runs ``benchmarks.hits`` without one rule of retention, to show what that rule is worth.

python -m benchmarks.hits.without RULE [the arguments of benchmarks.hits]
"""

import argparse
import contextlib
import logging
import math
from collections.abc import Iterator, Sequence
from typing import Final
from unittest import mock

from benchmarks.hits import main as hits
from umbp.retention.learning.ghost_caches import GhostCaches
from umbp.retention.learning.model import ReuseModel
from umbp.retention.learning.size_judge import SizeJudge
from umbp.retention.learning.stack import Queued
from umbp.retention.planner import Retention
from umbp.retention.refreshes import Refreshes


def _always(value: object) -> property:
    return property(lambda _: value)


RULES: Final[dict[str, list[tuple[type, str, object]]]] = {
    "holds": [(Refreshes, "_may_hold", lambda _: False)],
    "renewals": [(Refreshes, "_may_renew", lambda *_: False)],
    "priorities": [(ReuseModel, "_rank", lambda model, _: model.now)],
    "exclusive": [(ReuseModel, "wants_exclusive", _always(False))],
    "size-judge": [
        (ReuseModel, "wants_exclusive", _always(True)),
        (ReuseModel, "is_too_small", _always(True)),
        (SizeJudge, "slack_size", _always(math.inf)),
    ],
    "queue": [(Queued, "is_long", _always(False))],
    "ghost-caches": [
        (GhostCaches, "stores_outputs", _always(True)),
        (GhostCaches, "outputs_pay", _always(True)),
    ],
    "refills": [(Retention, "lost", lambda *_: None)],
}
"""What replaces each rule. Without the size judge, a pool is always exclusive."""


@contextlib.contextmanager
def without(rule: str) -> Iterator[None]:
    """Takes a rule away from the engines of this process, and of those that it forks."""
    with contextlib.ExitStack() as stack:
        for owner, name, replacement in RULES[rule]:
            stack.enter_context(mock.patch.object(owner, name, replacement))
        yield


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the benchmark's exit status."""
    parser = argparse.ArgumentParser("benchmarks.hits.without", description=__doc__.split("\n")[0])
    parser.add_argument("rule", choices=RULES)
    parser.add_argument("rest", nargs=argparse.REMAINDER, help="the arguments of benchmarks.hits")
    given = parser.parse_args(arguments)
    logging.getLogger("vllm").addHandler(logging.NullHandler())
    with without(given.rule):
        return hits.main(given.rest)


if __name__ == "__main__":
    raise SystemExit(main())
