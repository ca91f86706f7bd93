# SPDX-License-Identifier: Apache-2.0
"""What a soak with real engines has done, judged and found."""

import textwrap
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Final

import attrs

from soak.engines.findings import Finding
from soak.engines.scenario import ACTIONS, Scenario

COMPARED: Final = "answers whose hits were compared with vLLM alone"
_ACTIONS_SHOWN: Final = 6


@attrs.frozen
class Margin:
    """The gaps of a model's answers: the largest so far, the limit, and that of a wrong block."""

    largest: float
    limit: float
    one_wrong_block: float


@attrs.define
class Tally:
    """What has happened in a scenario, or in all.

    Attributes:
        lines: Where Ctrl-C has come.
        story: The actions so far, with their details.
    """

    counts: Counter[str] = attrs.field(factory=Counter)
    actions: Counter[str] = attrs.field(factory=Counter)
    lines: Counter[str] = attrs.field(factory=Counter)
    margins: dict[str, Margin] = attrs.field(factory=dict)
    story: list[str] = attrs.field(factory=list)

    def note(self, details: str) -> None:
        self.story[-1] += f" {details}"

    def add_margin(self, model: str, new: Margin) -> None:
        old = self.margins.get(model, new)
        self.margins[model] = Margin(
            max(old.largest, new.largest), new.limit, min(old.one_wrong_block, new.one_wrong_block)
        )

    def add(self, other: "Tally") -> None:
        self.counts += other.counts
        self.actions += other.actions
        self.lines += other.lines
        for model, margin in other.margins.items():
            self.add_margin(model, margin)


class Summary:
    """The results so far. All jobs add to it.

    Attributes:
        failures: A description of each scenario that has failed.
    """

    def __init__(self, volume: str) -> None:
        self.failures: list[str] = []
        self._volume, self._total, self._sorts = volume, Tally(), Counter[str]()
        self._scenarios, self._begun_s = 0, time.monotonic()
        self._lock, self._tallies = threading.Lock(), list[Tally]()

    def begin(self) -> Tally:
        """Returns the tally of a new scenario, which the progress shows from now on."""
        self._tallies.append(tally := Tally())
        return tally

    def add(self, scenario: Scenario, tally: Tally) -> None:
        with self._lock:
            self._scenarios += 1
            self._sorts.update(scenario.setup.sorts())
            self._total.add(tally)

    def add_failure(self, scenario: Scenario, tally: Tally, finding: Finding, logs: Path) -> None:
        lines = [
            f"seed {scenario.seed}: {finding}",
            f"setup: {scenario.setup}",
            f"last actions: {'; '.join(tally.story[-_ACTIONS_SHOWN:])}",
            f"logs and files: {logs}",
            f'again: make soak ARGS="--engines --seed {scenario.seed} --count 1"',
        ]
        self.failures.append("\n    ".join(lines))

    def progress(self) -> str:
        minutes = (time.monotonic() - self._begun_s) / 60
        engines, answers = (
            sum(one.counts[name] for one in self._tallies) for name in ("engines", "answers")
        )
        verdict = f"{len(self.failures):,} failed" if self.failures else "none failed"
        scenarios = "1 scenario" if self._scenarios == 1 else f"{self._scenarios:,} scenarios"
        return (
            f"soak: {scenarios} with {engines:,} engines and {answers:,}"
            f" answers in {minutes:.1f} minutes; {verdict}"
        )

    def text(self) -> str:
        """Returns the counts, each failure, and the verdict as the last line."""
        total = self._total
        counts = {**total.counts, "different lines at which Ctrl-C came": len(total.lines)}
        lines = ["", *(f"{count:>12,}  {name}" for name, count in sorted(counts.items()))]
        share = total.counts[COMPARED] / max(1, total.counts["answers"])
        lines += ["", f"The hits of {share:.0%} of all prompts were compared with vLLM alone."]
        lines += ["", "Gaps to an engine without a connector. Another prompt's KV gives 100 %."]
        lines += [f"{'':>12}  {'largest':>8} {'limit':>8} {'one wrong block':>16}"]
        lines += [
            f"{model:>12}  {one.largest:>8.1%} {one.limit:>8.0%} {one.one_wrong_block:>16.0%}"
            for model, one in sorted(total.margins.items())
        ]
        actions = ", ".join(f"{total.actions[name]:,} {name}" for name in ACTIONS)
        sorts = ", ".join(f"{name}: {count:,}" for name, count in sorted(self._sorts.items()))
        lines += ["", textwrap.fill(f"Actions: {actions}.", 100)]
        lines += [textwrap.fill(f"Scenarios by sort: {sorts or 'none'}.", 100)]
        lines += [f"The disk was {self._volume}."]
        return "\n".join([*lines, *(f"\n{one}" for one in self.failures), "", self.progress()])
