# SPDX-License-Identifier: Apache-2.0
"""Writes the page of a report. The worst finding comes first."""

import re
import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from gpu_run import journal
from gpu_run.folder import Folder
from gpu_run.machine import Machine
from gpu_run.pauses import pause_lines
from gpu_run.speed_table import speed_lines
from gpu_run.steps import PROBES, Step
from gpu_run.verdicts import (
    FAILED,
    LEFT_OUT,
    NOT_RUN,
    OTHER_TOKENS,
    SKIPPED,
    STOPPED,
    Verdict,
    exit_status,
    standing,
)

_FINDINGS_MAX: Final = 3
"""Of one step. If a server does not start, all its tests fail alike."""

_RANDOM_WEIGHTS: Final = (
    "A model with random weights cannot find the codes in its prompts, so 0 is the expected count. "
    "The verdict does not use the codes. It compares log-probabilities, and the line about another "
    "prompt's KV says how far wrong KV would move them."
)

_Rows = Sequence[tuple[Step, Verdict]]


def _headline(rows: _Rows, machine: Machine) -> str:
    words = {verdict.word for _, verdict in rows}
    where = f"on {machine.gpus[0]}" if machine.gpus else "on a CPU, with tiny models"
    for word, title in ((OTHER_TOKENS, "OTHER TOKENS"), (FAILED, "FAILED")):
        if names := [step.name for step, verdict in rows if verdict.word == word]:
            return f"{title} {where}: {', '.join(names)}"
    if words & {STOPPED, NOT_RUN}:
        return f"Not finished {where}"
    if exit_status(rows):
        return f"Undecided {where}"
    return f"No step failed {where}"


def _findings(rows: _Rows, folder: Folder) -> Iterator[str]:
    for word in (OTHER_TOKENS, FAILED):
        for step, verdict in rows:
            results = journal.read(folder.journal(step.name))
            found = [f"`{one.test}`: {one.reason}" for one in results if one.outcome == word]
            if not found and verdict.word == word:
                found = [verdict.details]
            yield from (f"* **{word}** in {step.name}: {text}" for text in found[:_FINDINGS_MAX])


def _left_out(rows: _Rows, folder: Folder, machine: Machine) -> Iterator[str]:
    steps_by_reason: dict[str, list[str]] = {}
    for step, verdict in rows:
        results = journal.read(folder.journal(step.name))
        skips = Counter(one.reason for one in results if one.outcome == SKIPPED)
        reasons = [*folder.state["begun"].get(step.name, {}).get("omissions", step.omissions)]
        reasons += (f"{count} skipped: {why}" for why, count in skips.items())
        for reason in [verdict.details] if verdict.word == LEFT_OUT else reasons:
            steps_by_reason.setdefault(reason, []).append(step.name)
    yield from (f"* {', '.join(names)}: {reason}" for reason, names in steps_by_reason.items())
    if not machine.gpus:
        yield "* All that needs a GPU. This run only tries the command, and its times mean little."
        return
    if machine.has_cuda and "FlashInfer" in machine.lacks:
        yield "* FlashInfer is not installed, so the benchmark's hybrid uses Triton's kernels."
    yield "* The rest of `tests/gpu`, which `tests/gpu/run.sh` runs. The benchmark uses `--short`."


def _probes(folder: Folder) -> list[str]:
    log = folder.log(PROBES)
    text = log.read_text(encoding="utf-8", errors="replace") if log.exists() else ""
    return [f"* {line}" for line in re.findall(r"^probe: (.+)", text, re.M)]


def _lines(rows: _Rows, folder: Folder, machine: Machine) -> Iterator[str]:
    counts = Counter(verdict.word for _, verdict in rows)
    yield from _findings(rows, folder)
    yield ""
    yield f"Steps: {', '.join(f'{count} {word}' for word, count in counts.items())}."
    if any(not step.left_out and step.name not in folder.state["ended"] for step, _ in rows):
        yield "The same command goes on from here."
    yield ""
    yield from (f"* {name}: {value}" for name, value in folder.state["about"].items())
    yield from ("", "## Steps", "", "| step | what | verdict | details | seconds |")
    yield "| --- " * 5 + "|"
    for step, verdict in rows:
        name, what, seconds = step.name, step.what, ""
        if begun := folder.state["begun"].get(name):
            what, seconds = begun["what"], f"{begun['seconds']:.0f}"
            name = f"[{name}]({folder.log(name).relative_to(folder.path)})"
        details = " ".join(verdict.details.split()).replace("|", "\\|")
        yield f"| {name} | {what} | {verdict.word} | {details} | {seconds} |"
    if "check" in folder.state["ended"] and folder.check.exists():
        yield from ("", "## umbp check", "", "Other steps ran beside it, and slowed it down.", "")
        text = folder.check.read_text(encoding="utf-8")
        yield from (f"    {line}".rstrip() for line in text.splitlines())
        if "random weights" in text.partition("\n")[0] and " codes" in text:
            yield from ("", _RANDOM_WEIGHTS)
    if figures := _probes(folder):
        yield from ("", "## Probes", "", *figures)
    if machine.has_rocm:
        yield from ("", "## Pauses of the GPU", "", *pause_lines(folder))
    yield from ("", "## Speed", "", *speed_lines(folder))
    yield from ("", "## Left out", "", *_left_out(rows, folder, machine))
    yield from ("", "## Send this report", "", *how_to_send(folder))


def how_to_send(folder: Folder) -> list[str]:
    """Returns the lines that say how to send a report, and what it reveals."""
    name = shlex.quote(folder.path.name)
    return [
        "We want this report, also if steps have failed. Pack it in the folder above it, and "
        "attach the archive to an issue in the repository that you cloned:",
        "",
        f"    tar czf report.tar.gz {name}",
        "",
        "It reveals your GPUs, processor, free memory, kernel and package versions. Its logs have "
        "paths, which may contain your user name. Libraries may also log the host's name and "
        "addresses there. All prompts are generated, and this command uploads nothing.",
    ]


def write_page(steps: Sequence[Step], folder: Folder, machine: Machine) -> str:
    """Writes the page with all results so far, and returns its headline."""
    rows = [(step, standing(step, folder)) for step in steps]
    headline = _headline(rows, machine)
    body = "\n".join(_lines(rows, folder, machine)).strip()
    draft = folder.page.with_suffix(".new")  # A run that is killed leaves the last whole page.
    draft.write_text(f"# {headline}\n\n{body}\n", encoding="utf-8")
    draft.replace(folder.page)
    return headline
