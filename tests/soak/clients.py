# SPDX-License-Identifier: Apache-2.0
"""What clients send. A number selects the details, so fewer actions still send the same prompts."""

import random
from collections.abc import Sequence
from typing import Any, Final

from kv_hints import OWN_INVALIDATION

from lab.sim.adapters import adapter_request
from lab.sim.requests import SimRequest
from lab.sim.text import IMAGE_TOKEN, VIDEO_TOKEN
from lab.sim.workers import SimBatch
from soak.engine import ScenarioEngine
from soak.scenario import Feature
from soak.watcher import Watcher

_FAMILIES: Final = 2
_TOPICS: Final = 12
_QUESTION: Final = 8
_LONG_ANSWER_TOKENS: Final = 40
_BACKLOG: Final = 48
"""No further endless clients come while this many requests are open."""


def new_prompt(engine: ScenarioEngine, number: int) -> tuple[list[int], int]:
    """Returns a prompt that shares its beginning with others, and the length of its answer.

    Prompts end just before, at or just after the end of a hash unit, where off-by-one errors show.
    """
    model, topic = engine.world.model, number % 1009 % _TOPICS
    number, family = divmod(number, _FAMILIES)
    number, units = divmod(number, model.prompt_tokens // model.prompt_unit)
    number, offset = divmod(number, 3)
    length = max(1, (units + 1) * model.prompt_unit + offset - 1)
    number, answer = divmod(number, 10)
    prompt = [family * 100 + place for place in range(length)]
    if number % 6 == 0:
        # Differs from the rest of its family from the last quarter on.
        prompt[length * 3 // 4] += 50
    if engine.has(Feature.MANY_TOPICS):
        prompt[0] = 200 + topic
    if engine.options.prunes_videos and topic % 4:
        begin = length * topic // _TOPICS
        end = min(length, begin + model.prompt_unit + 1)
        prompt[begin:end] = [VIDEO_TOKEN if topic % 2 else IMAGE_TOKEN] * (end - begin)
    return prompt, 1 + answer


def next_turn(last: SimRequest) -> list[int]:
    """Returns the next prompt of a conversation."""
    return [*map(last.text.token, range(last.prompt_tokens + last.received)), _QUESTION]


def adapter_of(request: SimRequest) -> int:
    """Returns the number of a request's adapter. 0: the base model."""
    adapter = request.source.lora_request
    return adapter.lora_int_id if adapter else 0


def send(
    engine: ScenarioEngine, prompt: Sequence[int], answer: int, number: int, **given: Any
) -> SimRequest:
    """Adds a request with the traits that the scenario's features allow.

    Args:
        given: Its ``adapter``, ``priority`` or ``request_id``, if the number must not select them.
    """
    chance = random.Random(number)
    # All are drawn in any case, so that one feature does not change what the others do.
    adapter, level, length, stores, loads, reads, limit = (chance.randrange(720) for _ in range(7))
    adapter = given.pop("adapter", adapter % (engine.scenario.adapters + 1))
    if engine.options.has_priorities:
        is_rising = engine.has(Feature.RISING_PRIORITIES)
        given.setdefault("priority", -len(engine.requests) if is_rising else level % 3)
    else:
        given.pop("priority", None)
    if engine.has(Feature.ONE_TOKEN_ANSWERS) and length % 4:
        answer = 1
    elif engine.has(Feature.LONG_ANSWERS) and length % 3 == 0:
        answer = 1 + length // 12 % _LONG_ANSWER_TOKENS
    tokens = 0 if limit % 3 else limit * engine.world.model.prompt_tokens // 720
    limits = {}
    if engine.has(Feature.MOST_UNSTORED) and stores % 10:
        limits["max_offload_tokens"] = 0
    elif engine.has(Feature.SOME_UNSTORED) and stores % 4 == 0:
        limits["max_offload_tokens"] = tokens
    if limits.get("max_offload_tokens") == 0 and stores >= 360:
        limits, given["kv_hints"] = {}, OWN_INVALIDATION
    if engine.has(Feature.SOME_UNLOADED) and loads % 4 == 0:
        limits["max_load_tokens"] = tokens
    sampling: dict[str, Any] = {"extra_args": {"kv_transfer_params": limits}} if limits else {}
    if engine.has(Feature.SOME_UNCACHED) and reads % 4 == 0:
        sampling["skip_reading_prefix_cache"] = True
    # vLLM's front end refuses longer requests.
    prompt = prompt[: engine.options.max_tokens - 1]
    answer = min(answer, engine.options.max_tokens - len(prompt))
    return engine.add(
        prompt, answer, sampling=sampling, lora_request=adapter_request(adapter), **given
    )


class EndlessClients(Watcher):
    """Clients that send a new request as soon as their last one has ended, for many steps.

    They take turns with a list of prompts, so these come again, from vLLM's cache or from the pool.
    """

    def __init__(self, engine: ScenarioEngine, number: int) -> None:
        super().__init__(engine)
        chance = random.Random(number)
        count = chance.choice((1, 2, 4, 12)) if len(engine.live()) < _BACKLOG else 0
        self._steps_left = chance.choice((10, 30, 100))
        self._numbers = [chance.randrange(1 << 20) for _ in range(chance.choice((3, 8, 24)))]
        self._has_own_prompts = chance.random() < 0.7
        self._forgets = chance.random() < 0.5 and engine.has(Feature.FORGETTING)
        self._answer = chance.choice((1, 1, 3, 8))
        # Often they are one tenant, whose requests are all alike.
        tenant = {"adapter": chance.randrange(720) % (engine.scenario.adapters + 1), "priority": 1}
        self._traits = tenant if chance.random() < 0.6 else {}
        self._sent = 0
        self._requests = [self._send() for _ in range(count)]

    def after_complete(self, batch: SimBatch) -> None:
        self._steps_left -= 1
        if not self._steps_left:
            self.engine.clients.remove(self)
            return
        for client, request in enumerate(self._requests):
            if request.finished:
                self._requests[client] = self._send()

    def _send(self) -> SimRequest:
        number = self._numbers[self._sent % len(self._numbers)]
        self._sent += 1
        prompt, _ = new_prompt(self.engine, number)
        if self._has_own_prompts:
            prompt[0] = 220 + number % 79
        if self._forgets:
            self.engine.forget()
        return send(self.engine, prompt, self._answer, number, **self._traits)
