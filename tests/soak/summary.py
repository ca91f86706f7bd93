# SPDX-License-Identifier: Apache-2.0
"""What a soak has run, reached and found."""

import textwrap
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from soak.findings import Finding
from soak.pairs import Pair, name_of_pair
from soak.patches import ELSEWHERE, PATCHES, UNSIMULATED
from soak.rows import IMPOSSIBLE_ROWS, ROWS
from soak.runner import WATCHERS
from soak.scenario import Scenario
from soak.worker import REQUESTS, SORTS, VLLM_HANGS, WHOLE_STEPS

_SEEDS_SHOWN: Final = 8
_EXCUSED_PERCENT: Final = 1


class Summary:
    """The results so far.

    Args:
        pairs: Those of a family of models and a feature that scenarios could meet.

    Attributes:
        findings: The smallest finding of each kind.
    """

    def __init__(self, pairs: Sequence[Pair]) -> None:
        self._pairs = pairs
        self.scenarios = 0
        self.findings: dict[str, Finding] = {}
        self._seeds: dict[str, list[int]] = {}
        self._counts: Counter[str] = Counter()
        self._excused: list[int] = []
        self._begun_s = time.monotonic()

    def add(self, seed: int, finding: Finding | None, counts: Mapping[str, int]) -> bool:
        """Records a scenario. Returns whether it has failed in a new way."""
        self.scenarios += 1
        self._counts.update(counts)
        if counts.get(VLLM_HANGS) or counts.get(WHOLE_STEPS):
            self._excused.append(seed)
        if finding is None:
            return False
        self._seeds.setdefault(finding.kind, []).append(seed)
        return self.findings.setdefault(finding.kind, finding) is finding

    def judge_excuses(self, scenario_of: Callable[[int], Scenario]) -> None:
        """Counts the hangs that were blamed on vLLM as failures, if they are too many for that.

        One or two say nothing about their share, however short the soak is.
        """
        if len(seeds := self._excused) > max(2, self.scenarios * _EXCUSED_PERCENT / 100):
            kind = f"more than {_EXCUSED_PERCENT} % of the scenarios hang, and blame vLLM"
            error = "This one passes by itself. See whether soak/alone.py excuses umbp."
            self._seeds[kind] = seeds
            self.findings[kind] = Finding(kind, scenario_of(seeds[0]), error)

    def shrunk(self, finding: Finding) -> None:
        self.findings[finding.kind] = finding

    def unmet_pairs(self) -> list[Pair]:
        return [one for one in self._pairs if not self._counts[name_of_pair(one)]]

    def _pair_lines(self) -> list[str]:
        unmet: dict[str, list[str]] = {}
        for family, feature in self.unmet_pairs():
            unmet.setdefault(family, []).append(feature)
        count, total = sum(map(len, unmet.values())), len(self._pairs)
        head = f"Scenarios have met {total - count:,} of {total:,} pairs of a family and a feature"
        indents = {"initial_indent": " " * 4, "subsequent_indent": " " * 8}
        rows = (f"{family}: {', '.join(features)}" for family, features in unmet.items())
        lines = (textwrap.fill(row, 100, break_on_hyphens=False, **indents) for row in rows)
        return ["", head + (". They have not met:" if unmet else "."), *lines]

    def progress(self) -> str:
        minutes, failed = (time.monotonic() - self._begun_s) / 60, len(self.findings)
        count = sum(map(len, self._seeds.values()))
        ways = "1 way" if failed == 1 else f"{failed} ways"
        verdict = f"{count:,} failed, in {ways}" if failed else "none failed"
        scenarios = "1 scenario" if self.scenarios == 1 else f"{self.scenarios:,} scenarios"
        return f"soak: {scenarios} in {minutes:.1f} minutes; {verdict}"

    def text(self) -> str:
        """Returns the counts, a test for each finding, and the verdict as the last line."""
        counts = self._counts
        lines = ["", "How often each row of the core and each patch of vLLM took effect:"]
        lines += [f"{counts[name]:>12,}  {name}" for name in (*ROWS, *PATCHES) if counts[name]]
        if never := [one for one in (*ROWS, *PATCHES) if not (counts[one] or one in ELSEWHERE)]:
            lines += ["", "These never did:", *(f"    {name}" for name in never)]
        lines += ["", "These cannot occur in the simulator:"]
        lines += [f"    {name}" for name in IMPOSSIBLE_ROWS]
        lines += [f"    patch: {purpose}" for purpose in UNSIMULATED]
        if ELSEWHERE:
            lines += ["", "These are for other releases of vLLM:"]
            lines += [f"    {name}" for name in sorted(ELSEWHERE)]
        lines += [
            "",
            "The share of the scenarios and of the requests that each promise has checked:",
        ]
        for promise in (watch.promise for watch in WATCHERS):
            scenarios = counts[promise] / max(1, self.scenarios)
            requests = counts[f"{promise}: {REQUESTS}"] / max(1, counts[REQUESTS])
            lines += [f"{scenarios:>12.1%}{requests:>8.1%}  {promise}"]
        lines += self._pair_lines()
        for kind, finding in self.findings.items():
            seeds = self._seeds[kind]
            shown = ", ".join(map(str, seeds[:_SEEDS_SHOWN]))
            lines += ["", f"{kind} ({len(seeds):,} in all; seeds {shown})"]
            lines += [textwrap.indent(finding.error, "    "), "", finding.as_test()]
        sorts = ", ".join(f"{counts[name]:,} {name}" for name in (*SORTS, WHOLE_STEPS, VLLM_HANGS))
        return "\n".join([*lines, "", textwrap.fill(f"Scenarios: {sorts}.", 100), self.progress()])
