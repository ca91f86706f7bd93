# SPDX-License-Identifier: Apache-2.0
"""What a soak has run, reached and found."""

import textwrap
import time
from collections import Counter
from collections.abc import Mapping
from typing import Final

from soak.findings import Finding
from soak.patches import PATCHES, UNSIMULATED
from soak.rows import IMPOSSIBLE_ROWS, ROWS
from soak.worker import SORTS, VLLM_HANGS

_SEEDS_SHOWN: Final = 8


class Summary:
    """The results so far.

    Attributes:
        findings: The smallest finding of each kind.
    """

    def __init__(self) -> None:
        self.scenarios = 0
        self.findings: dict[str, Finding] = {}
        self._seeds: dict[str, list[int]] = {}
        self._counts: Counter[str] = Counter()
        self._begun_s = time.monotonic()

    def add(self, seed: int, finding: Finding | None, counts: Mapping[str, int]) -> bool:
        """Records a scenario. Returns whether it has failed in a new way."""
        self.scenarios += 1
        self._counts.update(counts)
        if finding is None:
            return False
        self._seeds.setdefault(finding.kind, []).append(seed)
        return self.findings.setdefault(finding.kind, finding) is finding

    def shrunk(self, finding: Finding) -> None:
        self.findings[finding.kind] = finding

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
        if never := [name for name in (*ROWS, *PATCHES) if not counts[name]]:
            lines += ["", "These never did:", *(f"    {name}" for name in never)]
        lines += ["", "These cannot occur in the simulator:"]
        lines += [f"    {name}" for name in IMPOSSIBLE_ROWS]
        lines += [f"    patch: {purpose}" for purpose in UNSIMULATED]
        for kind, finding in self.findings.items():
            seeds = self._seeds[kind]
            shown = ", ".join(map(str, seeds[:_SEEDS_SHOWN]))
            lines += ["", f"{kind} ({len(seeds):,} in all; seeds {shown})"]
            lines += [textwrap.indent(finding.error, "    "), "", finding.as_test()]
        sorts = ", ".join(f"{counts[name]:,} {name}" for name in (*SORTS, VLLM_HANGS))
        return "\n".join([*lines, "", textwrap.fill(f"Scenarios: {sorts}.", 100), self.progress()])
