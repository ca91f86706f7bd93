# SPDX-License-Identifier: Apache-2.0
"""Has one engine compute prompts, hit them, evict them and restore them."""

import math
from collections.abc import Sequence
from typing import Final

import attrs

from umbp.check.client import ModelAnswer
from umbp.check.compare import Trial
from umbp.check.eviction import Evictor
from umbp.check.plan import ANSWER_TOKENS, Plan
from umbp.check.prompts import CheckPrompt, PromptWriter
from umbp.check.sender import Sender
from umbp.check.server import Counts, Server, Undecided
from umbp.check.verdict import ENOUGH, PromptGroup, Result, Verdict, judge

_LIKELIEST: Final = 5
_DEPTHS: Final = (0.1, 0.3, 0.5, 0.7, 0.9)


@attrs.frozen
class Outcome:
    """The verdict on an engine, and its evidence. ``unchecked`` has lengths of needles."""

    engine: str
    verdict: Verdict
    conversations: PromptGroup | None = None
    needles: Sequence[PromptGroup] = ()
    unchecked: Sequence[int] = ()


@attrs.frozen
class Engine:
    """One data-parallel engine of a server."""

    _sender: Sender
    _server: Server
    _writer: PromptWriter

    async def shortest_hit(self) -> int:
        """Returns the shortest length that hits. With a drafter, it is more than a block."""
        length = self._server.block_tokens
        while length + 1 < self._server.model_tokens and length <= 8192:
            prompts = [self._writer.filler(length)]
            _, first = await self._sender.send("trying the cache", prompts)
            if not first.looked_up:
                raise Undecided(
                    "the server has no KV connector", "start vLLM with --kv-transfer-config"
                )
            _, second = await self._sender.send("trying the cache", prompts)
            # Hits may be those of other clients. Four blocks are enough for any drafter.
            is_ours = not second.foreign or length >= 4 * self._server.block_tokens
            if second.hit and is_ours:
                return length
            length *= 2
        raise Undecided(
            "vLLM's own cache gave no hit, so there is nothing to judge restores by",
            "start vLLM with --enable-prefix-caching, and a --max-model-len of several blocks",
        )

    async def check(self, plan: Plan) -> Outcome:
        # The first answer with log-probabilities may compile kernels, so it is not timed.
        await _answer(self._sender, "warming up", [await self._writer.prompt([], 64, 0)])
        # The conversations come last, so that a small pool keeps them rather than the needles.
        needles, skipped = [], []
        for length, depth in plan.needles:
            prompt = await self._writer.prompt([], length, depth)
            needle, _ = await self._learn(f"needle of {len(prompt.tokens):,} tokens", [prompt])
            needles += [needle] if needle else []
            skipped += [] if needle else [len(prompt.tokens)]
        conversations = await self._learn_conversations(plan)
        groups = [conversations, *reversed(needles)]

        evictor = Evictor(
            self._sender, self._server, self._writer, plan.hit_tokens, plan.filler_tokens
        )
        await evictor.evict(least=0)
        verdict = await self._restore(groups)
        if verdict.lacks_restores:
            for group in groups:
                group.start_over()
            evictor.spares_pool = True
        while not conversations.restores or (
            verdict.may_change and len(conversations.restores) < 2
        ):
            if evictor.spares_pool:
                await _answer(self._sender, "storing again", _prompts(conversations))
            await evictor.evict(least=1)
            verdict = await self._restore(groups)
        missed = (needle.trials[0] for needle in needles if needle.restored_share < ENOUGH)
        unchecked = sorted(skipped + [len(trial.prompt.tokens) for trial in missed])
        if unchecked and verdict.result is Result.RIGHT:
            lengths = " and ".join(f"{length:,}" for length in unchecked)
            cause = f"{verdict.cause}, but needles of {lengths} tokens missed, and are not checked"
            verdict = attrs.evolve(verdict, cause=cause)
        return Outcome(self._sender.label, verdict, conversations, needles, unchecked)

    async def _learn_conversations(self, plan: Plan) -> PromptGroup:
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
            group, counts = await self._learn(f"conversations {done + 1}-{done + count}", prompts)
            if group is not None:
                found.trials += group.trials
                found.hit_tokens += group.hit_tokens
            elif count > 1:
                at_once = count // 2
            else:
                raise _no_clean_hit(counts)
        return found

    async def _learn(
        self, what: str, prompts: Sequence[CheckPrompt]
    ) -> tuple[PromptGroup | None, Counts]:
        """Computes prompts, and hits them twice. Returns no group if the hits are no yardstick."""
        computed, counts = await _answer(self._sender, f"computing {what}", prompts)
        if not _is_computed(counts, prompts):
            return None, counts
        hits, hit_tokens = [], 0
        # The second hits get other batches, so that they show how answers vary with the batch.
        for order, at_once in ((1, len(prompts)), (-1, math.ceil(len(prompts) / 5))):
            answers, counts = await _answer(
                self._sender, f"hitting {what}", prompts[::order], at_once
            )
            if not _is_hit(counts, prompts):
                return None, counts
            hits.append(answers[::order])
            hit_tokens = min(counts.hit, counts.total - counts.foreign)
        trials = [
            Trial(prompt, [first], (one, other))
            for prompt, first, one, other in zip(prompts, computed, *hits, strict=True)
        ]
        return PromptGroup(trials, hit_tokens), counts

    async def _restore(self, groups: Sequence[PromptGroup]) -> Verdict:
        """Asks the conversations and the needles again, and judges all their answers."""
        for group in groups:
            answers, counts = await _answer(self._sender, "restoring", _prompts(group))
            group.restores.append(counts)
            for trial, answer in zip(group.trials, answers, strict=True):
                trial.restored.append(answer)
        verdict = judge(groups[0], groups[1:])
        if verdict.result is not Result.WRONG and not verdict.may_change:
            return verdict
        await self._compute_again(groups, parts=len(groups[0].restores))
        return judge(groups[0], groups[1:])

    async def _compute_again(self, groups: Sequence[PromptGroup], parts: int) -> None:
        """Shows how far answers differ if all of their KV was computed in other batches."""
        sender = self._sender.salted()
        for group in groups:
            prompts = _prompts(group)[::-1]
            at_once = math.ceil(len(prompts) / parts)
            answers, counts = await _answer(sender, "computing again", prompts, at_once)
            if _is_computed(counts, prompts):
                for trial, answer in zip(group.trials, answers[::-1], strict=True):
                    trial.computed.append(answer)


async def _answer(
    sender: Sender, what: str, prompts: Sequence[CheckPrompt], at_once: int | None = None
) -> tuple[list[ModelAnswer], Counts]:
    sender = sender.adding(logprobs=_LIKELIEST, return_tokens_as_token_ids=True)
    return await sender.send(what, [prompt.tokens for prompt in prompts], ANSWER_TOKENS, at_once)


def _prompts(group: PromptGroup) -> list[CheckPrompt]:
    return [trial.prompt for trial in group.trials]


def _own_tokens(prompts: Sequence[CheckPrompt]) -> int:
    return sum(len(prompt.tokens) - prompt.shared_tokens for prompt in prompts)


def _allowed_tokens(counts: Counts, prompts: Sequence[CheckPrompt]) -> int:
    """Returns how many restored tokens may pass as those of other clients."""
    return min(counts.foreign, _own_tokens(prompts) // 10)


def _is_computed(counts: Counts, prompts: Sequence[CheckPrompt]) -> bool:
    """Returns whether a connector has given the prompts no more than their system prompt."""
    shared = sum(prompt.shared_tokens for prompt in prompts)
    return counts.restored <= shared + _allowed_tokens(counts, prompts)


def _is_hit(counts: Counts, prompts: Sequence[CheckPrompt]) -> bool:
    """Returns whether KV came from the GPU. If it was restored, a fault would pass as noise."""
    shared = sum(prompt.shared_tokens for prompt in prompts)
    has_hit = counts.hit - shared >= _own_tokens(prompts) // 4
    return has_hit and counts.restored <= _allowed_tokens(counts, prompts)


def _no_clean_hit(counts: Counts) -> Undecided:
    if counts.foreign:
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
