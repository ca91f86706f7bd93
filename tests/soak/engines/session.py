# SPDX-License-Identifier: Apache-2.0
"""One engine from its start to its end. Each request that goes through it is judged."""

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from soak.engines.answers import Judge
from soak.engines.findings import (
    FORBIDDEN_HIT,
    HANG,
    INTERNAL_FAULT,
    LOST_HIT,
    SOAK_ERROR,
    WRONG_ANSWER,
    Finding,
)
from soak.engines.interface import Engine, Request, Sample
from soak.engines.models import BATCH, MODELS
from soak.engines.processes import HANG_S
from soak.engines.promises import Promises, Prompt, Variant, full_hit
from soak.engines.scenario import Setup
from soak.engines.summary import COMPARED, Margin, Tally
from soak.engines.twin import Twin
from umbp.check.client import ModelAnswer

COME_BACK_S: Final = 30.0
"""How long a disk may take to serve again. The manual says some seconds; the host may be busy."""

_NUDGE: Final = Request((3, 4, 5), length=1)

Script = Callable[[Any], list[ModelAnswer | None]]
"""Has an engine answer requests, and makes other calls meanwhile."""


@attrs.define(eq=False)
class Session:
    """An engine, and what it must have.

    Attributes:
        files: For each adapter, the name of the files that vLLM has loaded, and then of newer ones.
        twin: An engine without umbp that runs the same program.
        is_promising: Whether the prompts that it answers now must hit later.
    """

    engine: Engine
    setup: Setup
    weights: int
    promises: Promises
    judge_of: Callable[[int], Judge]
    tally: Tally
    files: dict[str, list[str]] = attrs.field(factory=dict)
    twin: Twin | None = None
    is_promising: bool = True
    _given_up: float = 0.0

    @property
    def engines(self) -> list[Any]:
        """All that must get each call of the program."""
        return [self.engine, *([self.twin.engine] if self.twin else [])]

    def variants(self, adapter: str | None) -> list[Variant]:
        names = [None] if adapter is None else self.files[adapter]
        return [Variant(self.weights, name) for name in names]

    def announce(self, requests: Sequence[Request]) -> list[bool]:
        """Notes that requests will be sent. Returns for each whether it must find nothing."""
        each = [[Prompt(one.prompt, by) for by in self.variants(one.adapter)] for one in requests]
        new = self.promises.send(prompt for prompts in each for prompt in prompts)
        families = [prompts[0].family for prompts in each]
        return [
            all(one.family in new and families.count(one.family) <= 1 for one in prompts)
            for prompts in each
        ]

    def ask(
        self, requests: Sequence[Request], script: Script | None = None
    ) -> list[ModelAnswer | None]:
        """Sends requests at once, or as a script does. Judges their answers and hits."""
        are_new, script = self.announce(requests), script or (lambda one: one.ask(requests))
        answers, *of_twin = map(script, self.engines)
        alone = of_twin[0] if of_twin else [None] * len(requests)
        for request, answer, other, is_new in zip(requests, answers, alone, are_new, strict=True):
            if answer is None:
                self.tally.counts["aborted requests"] += 1
                continue
            variants = self.variants(request.adapter)
            self._judge_answer(request, answer, other)
            self.tally.counts.update(
                ["answers", *["answers with a hit"] * bool(answer.cached_tokens)]
            )
            prompt = Prompt(request.prompt, variants[0])
            self._judge_hit(prompt, answer.cached_tokens, is_new=is_new)
            is_kept = request.stores and self.setup.keeps_all and self.is_promising
            if is_kept and len(variants) == 1:
                self.promises.unsettled.append(prompt)
        if self.twin:
            self.tally.counts[COMPARED] += self.twin.compare(requests, answers, alone)
        return answers

    def _judge_answer(
        self, request: Request, answer: ModelAnswer, of_twin: ModelAnswer | None
    ) -> None:
        variants, judge = self.variants(request.adapter), self.judge_of(self.weights)
        try:
            gap = judge.gap(request, answer, variants)
        except Finding as error:
            if error.kind == WRONG_ANSWER and of_twin and self.twin and self.twin.is_fair(request):
                _blame_the_program(lambda: judge.gap(request, of_twin, variants))
            raise
        self.tally.add_margin(self.setup.model, Margin(gap, judge.limit, judge.one_wrong_block))

    def _judge_hit(self, prompt: Prompt, cached: int, *, is_new: bool) -> None:
        if is_new:
            self.tally.counts["prompts that had to miss"] += 1
            if cached:
                raise Finding(FORBIDDEN_HIT, f"{_describe(prompt)} is new, but has {cached} cached")
        if least := self.promises.least_hit(prompt):
            self.tally.counts["prompts that had to hit in memory"] += 1
            if cached < least:
                raise _lost(prompt, cached, least, "in memory")

    def recall(
        self, prompts: Sequence[Prompt], patience_s: float = 0.0, place: str = "on the disk"
    ) -> None:
        """Demands that umbp restores these prompts. A miss is not stored, so it may try again."""
        give_up_s, model = time.monotonic() + patience_s, MODELS[self.setup.model]
        for begin in range(0, len(prompts), BATCH):
            missing = list(prompts[begin : begin + BATCH])
            while missing:
                is_last_try = time.monotonic() > give_up_s
                self.empty_gpu()
                answers = self.ask([self.probe(one) for one in missing])
                hits = {
                    prompt: answer.cached_tokens
                    for prompt, answer in zip(missing, answers, strict=True)
                    if answer is not None
                }
                missing = [one for one in missing if hits[one] < full_hit(one, model)]
                if missing and is_last_try:
                    first, where = missing[0], f"{place} for {patience_s:g} s"
                    raise _lost(first, hits[first], full_hit(first, model), where)
                if missing:
                    self.tally.counts["times that the disk needed another try"] += 1
                    time.sleep(0.5)
        if prompts:
            self.empty_gpu()  # Later prompts would hit there what no request has stored.

    def can_ask(self, prompt: Prompt) -> bool:
        return any(self.variants(one) == [prompt.variant] for one in (None, *self.files))

    def probe(self, prompt: Prompt) -> Request:
        names = {files[0]: name for name, files in self.files.items()}
        return Request(prompt.tokens, names.get(prompt.variant.adapter), stores=False)

    def settle(self) -> None:
        """Waits until all stores have ended."""
        if not self.promises.unsettled:
            return
        self.wait_for_stores()
        samples = self.engine.metrics()
        if _sum(samples, "umbp_faults"):
            raise Finding(INTERNAL_FAULT, "vllm:umbp_faults_total has risen")
        # The promise holds while copies keep up, which a busy host may prevent.
        given_up = _sum(samples, "umbp_stores_declined", reason="pin_limit")
        if given_up > self._given_up and self.setup.blocks < max(MODELS[self.setup.model].blocks):
            self.tally.counts["prompts not promised, since copies lagged"] += len(
                self.promises.unsettled
            )
            self.promises.unsettled.clear()
        self._given_up = given_up
        self.promises.settle()

    def wait_for_stores(self) -> None:
        self.engine.ask([_NUDGE])  # Postponed stores need a step.
        wait_for(
            self.engine, "KV memory to be free", lambda: not self.metric("kv_cache_usage_perc")
        )

    def empty_gpu(self) -> None:
        """Empties vLLM's own cache."""
        self.settle()
        self.reset(connector=False)

    def reset(self, *, connector: bool) -> None:
        wait_for(self.engine, "a reset to succeed", lambda: self.engine.reset(connector=connector))
        if twin := self.twin:
            wait_for(twin.engine, "the twin's reset", lambda: twin.engine.reset(connector=False))
            twin.note_empty()

    def note_reset(self) -> None:
        """Notes a reset of the connector, while no other engine runs."""
        misses_disk = self.setup.has_disk and not self.promises.has_disk
        self.promises.reset(self.weights, misses_disk=misses_disk)

    def outdate(self, adapter: str) -> None:
        """Notes that an adapter's KV so far will be of no use."""
        self.promises.forget(self.variants(adapter)[0])
        if self.twin:
            self.twin.outdate(adapter)

    def metric(self, name: str) -> float:
        return _sum(self.engine.metrics(), name)


def wait_for(engine: Engine, what: str, condition: Callable[[], bool]) -> None:
    give_up_s = time.monotonic() + HANG_S
    while not condition():
        if time.monotonic() > give_up_s:
            raise Finding(HANG, f"the soak has waited {HANG_S:g} s for {what}")
        engine.metrics()
        time.sleep(0.01)


def _blame_the_program(judge_twin: Callable[[], object]) -> None:
    try:
        judge_twin()
    except Finding as error:
        raise Finding(SOAK_ERROR, f"the program is wrong without umbp, too: {error}") from None


def _sum(samples: Sequence[Sample], name: str, **labels: str) -> float:
    named = (one for one in samples if one.name == f"vllm:{name}")
    return sum(one.value for one in named if labels.items() <= one.labels.items())


def _describe(prompt: Prompt) -> str:
    owner = prompt.variant.adapter or "the base model"
    return f"a prompt of {len(prompt.tokens)} tokens for {owner}"


def _lost(prompt: Prompt, cached: int, least: int, where: str) -> Finding:
    return Finding(LOST_HIT, f"{_describe(prompt)} has {cached} cached, and not {least}, {where}")
