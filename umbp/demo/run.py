# SPDX-License-Identifier: Apache-2.0
"""``umbp demo`` answers a prompt three times: without a cache, with vLLM's cache, and with umbp.

The demo empties vLLM's prefix cache before the third run. So the third run can reuse only KV that
umbp restores.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import attrs

from umbp.connector.start.config import read_options
from umbp.demo import engine
from umbp.demo.engine_log import RunFailed, run_with_log
from umbp.demo.models import DemoModel
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.utils.console import folded, new_table, say, step

if TYPE_CHECKING:
    from rich.console import Console

COLD: Final = "cold"
GPU_HIT: Final = "GPU prefix hit"
RESTORED: Final = "restored"

_SETTLE_TIMEOUT_S: Final = 60.0
_WARM_UP_TOKENS: Final = 64
_TIERS: Final = {"disk_path": "disk", "store_url": "the store"}
"""The options with which KV outlasts an engine, and where it then is."""


@attrs.frozen(kw_only=True)
class DemoSettings:
    """The arguments of ``umbp demo``. ``options`` is ``kv_connector_extra_config``."""

    options: Mapping[str, Any]
    model: DemoModel
    model_directory: Path | None
    prompt_tokens: int
    max_tokens: int
    json_file: Path | None
    keep_logs: bool


@attrs.frozen
class Run:
    """One run of the prompt, and how many bytes umbp moved for it."""

    name: str
    request: engine.RequestRecord
    stored_bytes: int
    loaded_bytes: int

    def hit_source(self, backend: str) -> str:
        local = "GPU cache" if self.request.local_token_count else "none"
        return backend if self.request.external_token_count else local

    def as_json(self, backend: str, cold: "Run") -> dict[str, Any]:
        values = attrs.asdict(self)
        request: dict[str, Any] = values.pop("request")
        values["hit_source"] = self.hit_source(backend)
        values["answer_identical"] = self.request.answer_token_ids == cold.request.answer_token_ids
        return values | request


def run_demo(settings: DemoSettings) -> int:
    connector_options, model, json_file = settings.options, settings.model, settings.json_file
    # Check now. Otherwise, these errors would appear only after minutes.
    engine.check_installed()
    options, backend, _ = read_options(connector_options)
    backend.check_available()
    longest = max(0, engine.MODEL_TOKENS_MAX - settings.max_tokens)
    if settings.prompt_tokens > longest:
        raise ConfigError(
            f"--prompt-tokens is {settings.prompt_tokens}; with --max-tokens "
            f"{settings.max_tokens}, the model takes at most {longest}"
        )
    _check_output("--json", json_file)

    def demonstrate(console: "Console") -> None:
        folder = model.provide(settings.model_directory, console)
        tier = next((one for name, one in _TIERS.items() if connector_options.get(name)), "")

        def start() -> engine.DemoEngine:
            with step(console, f"starting vLLM with umbp, backend {options.backend}"):
                return model.start(folder, connector_options)

        started = start()
        try:
            if tier and not started.drop_prefix_cache(reset_connector=True):
                raise RunFailed("umbp did not forget what earlier engines have stored")
            runs = _three_runs(started, settings, console)
            failure = failed_condition(runs)
            _print_runs(console, runs, options.backend)
            lines = model.answer_lines([run.request for run in runs])
            console.print("", *lines, sep="\n")
            if json_file is not None:
                result = {
                    "model": model.name,
                    "backend": options.backend,
                    "question": model.question,
                    "failed_condition": failure,
                    "runs": [run.as_json(options.backend, runs[0]) for run in runs],
                    "counters": started.counters(),
                }
                _write_json(json_file, result)
        finally:
            started.close()
        if failure is not None:
            raise RunFailed(failure)
        if tier:
            _restore_from(tier, start(), settings, runs[-1], console)

    try:
        run_with_log("demo", demonstrate, keep=settings.keep_logs)
    except RunFailed as error:
        say(f"umbp demo: {error}", file=sys.stderr)
        return 1
    return 0


def _restore_from(
    tier: str, started: engine.DemoEngine, settings: DemoSettings, expected: Run, console: "Console"
) -> None:
    """Answers the prompt with a new engine, and compares the result with an earlier run."""
    try:
        with step(console, f"run: restored from {tier} by a new engine"):
            prompt = settings.model.prompt(settings.prompt_tokens, started)
            found = _run(f"from {tier}", started, prompt, settings.max_tokens).request
    finally:
        started.close()
    if found.external_token_count != expected.request.external_token_count:
        raise RunFailed(f"the new engine restored {found.external_token_count} tokens from {tier}")
    if found.answer_token_ids != expected.request.answer_token_ids:
        raise RunFailed("the new engine gave a different answer")
    console.print(f"A new engine restored the prompt from {tier}, with the same answer.")


def _three_runs(
    started: engine.DemoEngine, settings: DemoSettings, console: "Console"
) -> Sequence[Run]:
    try:
        prompt = settings.model.prompt(settings.prompt_tokens, started)
    except ValueError as error:
        raise ConfigError(
            f"--prompt-tokens {settings.prompt_tokens} is too few: {error}"
        ) from error
    with step(console, "warming up"):
        # The first forward pass of a process is slow. These tokens are the end of the prompt, so no
        # later run finds them at its beginning.
        _run("warm-up", started, prompt[-_WARM_UP_TOKENS:], 2)
    runs = []
    for name in (COLD, GPU_HIT, RESTORED):
        if name == RESTORED and not started.drop_prefix_cache():
            raise RunFailed("vLLM did not empty its prefix cache: a block is still in use")
        with step(console, f"run: {name}, {len(prompt)} tokens"):
            runs.append(_run(name, started, prompt, settings.max_tokens))
    return runs


def _run(name: str, started: engine.DemoEngine, prompt: Sequence[int], max_tokens: int) -> Run:
    before = started.counters()
    request = started.answer(prompt, max_tokens)
    if not started.settle(_SETTLE_TIMEOUT_S):
        raise RunFailed(f"run '{name}': stores did not end within {_SETTLE_TIMEOUT_S:.0f} s")
    moved = {key: count - before[key] for key, count in started.counters().items()}
    return Run(name, request, moved["bytes_stored"], moved["bytes_loaded"])


def failed_condition(runs: Sequence[Run]) -> str | None:
    """Returns the first problem in the three runs, or None if umbp worked as it should."""
    cold, gpu_hit, restored = (run.request for run in runs)
    reused = cold.local_token_count + cold.external_token_count
    if reused:
        return f"the cold run reused {reused} tokens"
    if not gpu_hit.local_token_count:
        return "the second run found nothing in the GPU prefix cache"
    if restored.local_token_count:
        return f"the GPU prefix cache still had {restored.local_token_count} tokens"
    if restored.external_token_count != gpu_hit.local_token_count:
        return (
            f"umbp restored {restored.external_token_count} tokens, and the GPU prefix cache had"
            f" {gpu_hit.local_token_count}"
        )
    for run in runs:
        if run.request.answer_token_ids != cold.answer_token_ids:
            return f"the runs '{run.name}' and '{COLD}' gave different answers"
    return None


def _print_runs(console: "Console", runs: Sequence[Run], backend: str) -> None:
    table = new_table(gap=1)  # so that it fits a terminal of 80 columns
    table.add_column("run")
    for heading in ("prompt\ntokens", "GPU\ncache", "restored\nby umbp", "TTFT"):
        table.add_column(folded(heading), justify="right")
    for heading in ("bytes moved", "hit source", "same\nanswer"):
        table.add_column(folded(heading))
    cold = runs[0].request
    for run in runs:
        request = run.request
        moved = {"stored": run.stored_bytes, "loaded": run.loaded_bytes}
        table.add_row(
            run.name,
            str(request.prompt_token_count),
            str(request.local_token_count),
            str(request.external_token_count),
            f"{request.first_token_s * 1000:.0f} ms",
            folded("\n".join(f"{format_size(size)} {what}" for what, size in moved.items() if size))
            or "none",
            run.hit_source(backend),
            "-"
            if request is cold
            else "yes"
            if request.answer_token_ids == cold.answer_token_ids
            else "no",
        )
    console.print()
    console.print(table)


def _check_output(flag: str, path: Path | None) -> None:
    """Refuses an output file whose folder is missing, before the command does its work."""
    if path is not None and not path.absolute().parent.is_dir():
        raise ConfigError(f"{flag} {path}: its folder does not exist, create it")


def _write_json(path: Path, result: object) -> None:
    """Writes the file that ``--json`` names."""
    try:
        path.write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            f"--json {path} cannot be written ({error.strerror}); name another file"
        ) from error
