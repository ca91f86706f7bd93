# SPDX-License-Identifier: Apache-2.0
"""Collects the answers that restores are judged by. No connector has a part in them."""

import math
from collections.abc import Sequence
from typing import Final

import attrs

from umbp.check.client import ModelAnswer
from umbp.check.compare import Trial
from umbp.check.plan import ANSWER_TOKENS, Plan
from umbp.check.prompts import CheckPrompt, PromptWriter
from umbp.check.sender import Sender
from umbp.check.server import Counts, Server, Undecided
from umbp.check.verdict import PromptGroup

_LIKELIEST: Final = 5
_DEPTHS: Final = (0.1, 0.3, 0.5, 0.7, 0.9)


@attrs.frozen
class Yardstick:
    """Has one engine compute prompts and hit them."""

    _sender: Sender
    _server: Server
    _writer: PromptWriter

    async def learn_conversations(self, plan: Plan) -> PromptGroup:
        """Computes and hits the conversations, as many at a time as the GPU's cache holds."""
        system = await self._writer.system_prompt(plan.system_tokens)
        # A hybrid keeps a state only where a prompt has ended.
        await self._sender.send("system prompt", [system + self._writer.ending])
        found = PromptGroup([], 0)
        length = plan.own_tokens + len(self._writer.ending) + ANSWER_TOKENS
        at_once = max(1, (self._server.cache_tokens * 3 // 4 - len(system)) // length)
        while (done := len(found.trials)) < plan.conversations:
            count = min(at_once, plan.conversations - done)
            prompts = [
                await self._writer.prompt(system, plan.own_tokens, _DEPTHS[index % len(_DEPTHS)])
                for index in range(done, done + count)
            ]
            group, counts = await self.learn(f"conversations {done + 1}-{done + count}", prompts)
            if group is not None:
                found.trials += group.trials
                found.hit_tokens += group.hit_tokens
            elif count > 1:
                at_once = count // 2
            else:
                raise _no_clean_hit(counts)
        return found

    async def learn(
        self, what: str, prompts: Sequence[CheckPrompt]
    ) -> tuple[PromptGroup | None, Counts]:
        """Computes prompts, and hits them twice. Returns no group if the hits are no yardstick."""
        computed, counts = await ask(self._sender, f"prefilling {what}", prompts)
        if not is_computed(counts, prompts):
            return None, counts
        hits, hit_tokens = [], 0
        # The second hits get other batches, so that they show how answers vary with the batch.
        for order, at_once in ((1, len(prompts)), (-1, math.ceil(len(prompts) / 5))):
            answers, counts = await ask(self._sender, f"hitting {what}", prompts[::order], at_once)
            if not _is_hit(counts, prompts):
                return None, counts
            hits.append(answers[::order])
            hit_tokens = min(counts.hit, counts.total - counts.of_others)
        trials = [
            Trial(prompt, [first], (one, other))
            for prompt, first, one, other in zip(prompts, computed, *hits, strict=True)
        ]
        return PromptGroup(trials, hit_tokens), counts

    async def compute_again(self, groups: Sequence[PromptGroup], parts: int) -> None:
        """Shows how far answers differ if all of their KV was computed in other batches."""
        sender = self._sender.salted()
        for group in groups:
            prompts = group.prompts[::-1]
            at_once = math.ceil(len(prompts) / parts)
            answers, counts = await ask(sender, "prefilling again", prompts, at_once)
            if is_computed(counts, prompts):
                for trial, answer in zip(group.trials, answers[::-1], strict=True):
                    trial.computed.append(answer)


async def ask(
    sender: Sender,
    what: str,
    prompts: Sequence[CheckPrompt],
    at_once: int | None = None,
    length: int | None = None,
) -> tuple[list[ModelAnswer], Counts]:
    """Returns answers that can be compared, and vLLM's counts for them."""
    sender = sender.adding(logprobs=_LIKELIEST, return_tokens_as_token_ids=True)
    tokens = [prompt.tokens for prompt in prompts]
    return await sender.send(what, tokens, length or ANSWER_TOKENS, at_once)


def _own_tokens(prompts: Sequence[CheckPrompt]) -> int:
    return sum(len(prompt.tokens) - prompt.shared_tokens for prompt in prompts)


def _allowed_tokens(counts: Counts, prompts: Sequence[CheckPrompt]) -> int:
    """Returns how many restored tokens may pass as those of other clients."""
    return min(counts.of_others, _own_tokens(prompts) // 10)


def is_computed(counts: Counts, prompts: Sequence[CheckPrompt]) -> bool:
    """Returns whether a connector has given the prompts no more than their system prompt."""
    shared = sum(prompt.shared_tokens for prompt in prompts)
    return counts.restored <= shared + _allowed_tokens(counts, prompts)


def _is_hit(counts: Counts, prompts: Sequence[CheckPrompt]) -> bool:
    """Returns whether KV came from the GPU. If it was restored, a fault would pass as noise."""
    shared = sum(prompt.shared_tokens for prompt in prompts)
    has_hit = counts.hit - shared >= _own_tokens(prompts) // 4
    return has_hit and counts.restored <= _allowed_tokens(counts, prompts)


def _no_clean_hit(counts: Counts) -> Undecided:
    if counts.of_others:
        return Undecided(
            "vLLM's counters cannot tell the check's hits from the restores of other clients",
            "run the check while the server is idle",
        )
    if counts.restored:
        return Undecided(
            "the connector also loads KV for prompts that are new or still on the GPU, so no"
            " answer is known to be right",
            "compare answers with those of a server without the connector",
        )
    return Undecided(
        "the GPU's cache does not keep one conversation until it is asked again",
        "start vLLM with more KV memory",
    )
