# SPDX-License-Identifier: Apache-2.0
"""Holds chats of two turns. The second turn restores the KV of the first answer.

A hit is no yardstick here. With windows or recurrent state, vLLM may keep no KV of an answer, so
that the connector also serves a second turn that follows at once. And a second turn before the
eviction could store again what the first one has stored wrong.
"""

import attrs

from umbp.check.client import ModelAnswer
from umbp.check.compare import Trial, distance
from umbp.check.plan import ANSWER_TOKENS, CHATS, ChatPlan
from umbp.check.prompts import CheckPrompt, PromptWriter
from umbp.check.sender import Sender
from umbp.check.server import Counts
from umbp.check.verdict import PromptGroup
from umbp.check.yardstick import ask, is_computed


@attrs.define
class Chats:
    """Chats on one engine. Call ``begin``, evict, and call ``resume`` and then ``compare``."""

    _sender: Sender
    _writer: PromptWriter
    _plan: ChatPlan
    _first: list[tuple[CheckPrompt, ModelAnswer]] = attrs.field(factory=list, init=False)
    _restored: list[ModelAnswer] = attrs.field(factory=list, init=False)
    _counts: Counts = attrs.field(factory=Counts, init=False)

    async def begin(self) -> None:
        """Has the model write the first answers."""
        plan = self._plan
        prompts = [await self._writer.prompt([], plan.log_tokens, 0.5) for _ in range(CHATS)]
        answers, _ = await ask(
            self._sender, "beginning chats", prompts, plan.at_once, plan.answer_tokens
        )
        self._first = list(zip(prompts, answers, strict=True))

    async def resume(self) -> None:
        """Asks the second turns."""
        self._restored, self._counts = await ask(
            self._sender, "restoring chats", self._second_turns()
        )

    async def compare(self) -> PromptGroup | None:
        """Computes the second turns. Returns no group if that cannot judge the KV of answers."""
        first_tokens = sum(len(prompt.tokens) for prompt, _ in self._first)
        if self._counts.restored - self._counts.of_others <= first_tokens:
            return None
        prompts = self._second_turns()
        computed = await self._compute("prefilling chats", prompts)
        cut = [_longer(prompt, answer.tokens[:-ANSWER_TOKENS]) for prompt, answer in self._first]
        ends = computed and await self._compute("measuring the rounding of answers", cut)
        if not ends:
            return None
        trials = [
            Trial(prompt, [one], (one, one), [restored], rounding=distance(_end(first), end))
            for prompt, one, restored, (_, first), end in zip(
                prompts, computed, self._restored, self._first, ends, strict=True
            )
        ]
        return PromptGroup(trials, CHATS * self._plan.cached_tokens, [self._counts])

    def _second_turns(self) -> list[CheckPrompt]:
        follow_up = self._writer.follow_up
        return [_longer(prompt, answer.tokens + follow_up) for prompt, answer in self._first]

    async def _compute(self, what: str, prompts: list[CheckPrompt]) -> list[ModelAnswer]:
        """Returns no answers if a connector ignores the salt, and loads KV for them."""
        answers, counts = await ask(self._sender.salted(), what, prompts, self._plan.at_once)
        return answers if is_computed(counts, prompts) else []


def _longer(prompt: CheckPrompt, tokens: list[int]) -> CheckPrompt:
    return attrs.evolve(prompt, tokens=prompt.tokens + tokens)


def _end(answer: ModelAnswer) -> ModelAnswer:
    last = slice(-ANSWER_TOKENS, None)
    return attrs.evolve(answer, tokens=answer.tokens[last], logprobs=answer.logprobs[last])
