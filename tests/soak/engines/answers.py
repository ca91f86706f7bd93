# SPDX-License-Identifier: Apache-2.0
"""Judges answers by an engine without a connector.

That engine reads prompt and answer as one text, and gives its log-probabilities at each token of
the answer. So both engines continue the same text, even after a tie. The *gap* is how far they
differ, as a share of what the KV of another prompt would cause.
"""

import functools
import random
import statistics
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from soak.engines.findings import SOAK_ERROR, WRONG_ANSWER, Finding
from soak.engines.in_process import InProcess
from soak.engines.interface import Request
from soak.engines.models import ADAPTERS, MODELS, VERSIONS, Shelf, engine_settings
from soak.engines.processes import Processes
from soak.engines.promises import Variant
from umbp.check.client import ModelAnswer
from umbp.check.compare import distance

LIMITS: Final = {"float32": 0.01, "bfloat16": 0.15}
"""The largest gap that may be rounding."""

_CONTROLS: Final = 9
_CONTROL_TOKENS: Final = 200
_BLOCK: Final = 32
_SCORES_KEPT: Final = 512


class Reference(Protocol):
    """An engine without a connector."""

    def ask(self, requests: Sequence[Request]) -> list[ModelAnswer | None]: ...
    def score(self, request: Request, tokens: Sequence[int]) -> ModelAnswer: ...


def text(chance: random.Random, count: int) -> tuple[int, ...]:
    return tuple(chance.choices(range(3, 500), k=count))


def _distance(one: ModelAnswer, other: ModelAnswer) -> float:
    """Returns the median over the tokens, but at least a third of their mean.

    Rounding can turn a head to another key, and so move a single token as far as wrong KV does.
    """
    each = [
        distance(*(ModelAnswer(0, tokens=[0], logprobs=[place]) for place in places))
        for places in zip(one.logprobs, other.logprobs, strict=True)
    ]
    return max(statistics.median(each), statistics.fmean(each) / 3)


class Judge:
    """Judges the answers of one model.

    Attributes:
        one_wrong_block: The median gap if one block of a prompt has the KV of other tokens.
    """

    def __init__(self, reference: Reference, limit: float) -> None:
        self._reference, self.limit, self._lock = reference, limit, threading.Lock()
        self._score = functools.lru_cache(_SCORES_KEPT)(self._score_anew)
        chance, whole, one_block = random.Random(0), [], []
        for _ in range(_CONTROLS):
            prompt = text(chance, _CONTROL_TOKENS)
            (right,) = reference.ask([Request(prompt)])
            assert right is not None
            at = chance.randrange(_CONTROL_TOKENS // _BLOCK - 1) * _BLOCK
            for gaps, begin, end in ((whole, 0, len(prompt) - 8), (one_block, at, at + _BLOCK)):
                other = prompt[:begin] + text(chance, end - begin) + prompt[end:]
                gaps.append(_distance(right, reference.score(Request(other), right.tokens)))
        self._scale = statistics.median(whole)
        if not statistics.median(one_block) > 1.5 * limit * self._scale:
            raise Finding(SOAK_ERROR, "this model's answers would not show a wrong block")
        self.one_wrong_block = statistics.median(one_block) / self._scale

    def gap(self, request: Request, answer: ModelAnswer, variants: Sequence[Variant]) -> float:
        """Returns the gap to the nearest of the variants that may have answered, or raises."""
        tokens = tuple(answer.tokens)
        rights = (self._score(Request(request.prompt, one.adapter), tokens) for one in variants)
        gap = min(_distance(answer, right) for right in rights) / self._scale
        if not gap <= self.limit:
            raise Finding(
                WRONG_ANSWER,
                f"a prompt of {len(request.prompt)} tokens, of which {answer.cached_tokens} were"
                f" cached, has a gap of {gap:.1%}; rounding explains {self.limit:.0%}",
            )
        return gap

    def _score_anew(self, request: Request, tokens: Sequence[int]) -> ModelAnswer:
        try:
            with self._lock:
                return self._reference.score(request, tokens)
        except Finding as error:
            raise Finding(SOAK_ERROR, f"in the engine without a connector, {error}") from None


class Judges:
    """Starts an engine without a connector for each model's weights, which all jobs share."""

    def __init__(self, processes: Processes, shelf: Shelf, logs: Path) -> None:
        self._processes, self._shelf, self._logs = processes, shelf, logs
        self._lock = threading.Lock()
        self._judges: dict[tuple[str, int], Judge] = {}

    def of(self, model: str, weights: int) -> Judge:
        with self._lock:
            if (model, weights) not in self._judges:
                self._judges[model, weights] = self._start(model, weights)
            return self._judges[model, weights]

    def _start(self, model: str, weights: int) -> Judge:
        arguments, variables = engine_settings(model, 1, on_gpu=self._processes.on_gpu)
        folder = self._shelf.weights(model, weights)
        log = self._logs / f"{folder.name}.log"
        engine = InProcess(self._processes.start(log, variables))
        if MODELS[model].has_adapters:
            arguments["max_cpu_loras"] = len(ADAPTERS) * VERSIONS
        engine.start(arguments | {"model": str(folder)})
        for name in ADAPTERS if MODELS[model].has_adapters else ():
            for version in range(VERSIONS):
                files = self._shelf.adapter(name, version)
                engine.load_adapter(files.name, files)
        return Judge(engine, LIMITS[arguments["dtype"]])
