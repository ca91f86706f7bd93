# SPDX-License-Identifier: Apache-2.0
"""Has one engine compute prompts, hit them, evict them and restore them."""

from collections.abc import Sequence

import attrs

from umbp.check.chats import Chats
from umbp.check.eviction import Evictor
from umbp.check.plan import Hit, Plan
from umbp.check.prompts import PromptWriter
from umbp.check.sender import Sender
from umbp.check.server import Server, Undecided
from umbp.check.verdict import ENOUGH, LOOKS, PromptGroup, Result, Verdict, judge
from umbp.check.yardstick import Yardstick, ask


@attrs.frozen
class Outcome:
    """The verdict on an engine, and its evidence.

    Attributes:
        unchecked: The lengths of needles that were not restored.
        chats: The second turns, if their restores included KV of answers.
        longest_restore: The most tokens that were restored for one needle.
    """

    engine: str
    verdict: Verdict
    conversations: PromptGroup | None = None
    needles: Sequence[PromptGroup] = ()
    unchecked: Sequence[int] = ()
    chats: PromptGroup | None = None
    longest_restore: int = 0


async def shortest_hit(sender: Sender, server: Server, writer: PromptWriter) -> Hit:
    """Finds the shortest length that hits. With a drafter, it is more than a block."""
    length, tried = server.block_tokens, 0
    while length + 1 < server.model_tokens and (length <= server.cache_tokens or not tried):
        prompts = [writer.filler(length)]
        _, first = await sender.send("trying the cache", prompts)
        if not first.looked_up:
            raise Undecided(
                "the server has no KV connector", "start vLLM with --kv-transfer-config"
            )
        _, second = await sender.send("trying the cache", prompts)
        # Hits may be those of other clients. Four blocks are enough for any drafter.
        is_ours = not second.of_others or length >= 4 * server.block_tokens
        if second.hit and is_ours:
            return Hit(length, max(0, length - second.hit))
        length, tried = 2 * length, length
    is_model_short = length + 1 >= server.model_tokens
    raise Undecided(
        f"prompts of up to {tried + 1:,} tokens got no hit in vLLM's own cache, whose blocks have"
        f" {server.block_tokens:,} tokens, so there is nothing to judge restores by",
        f"start vLLM with {'a larger --max-model-len' if is_model_short else 'more KV memory'},"
        " and check that its log shows prefix caching for this model",
    )


class Engine:
    """The check of one data-parallel engine of a server."""

    _conversations: PromptGroup

    def __init__(self, sender: Sender, server: Server, writer: PromptWriter, plan: Plan) -> None:
        self._sender, self._writer, self._plan = sender, writer, plan
        self._yardstick = Yardstick(sender, server, writer)
        self._evictor = Evictor(sender, server, writer, plan.hit.tokens, plan.filler_tokens)
        self._needles: dict[int, PromptGroup | None] = {}
        self._chats: PromptGroup | None = None

    async def check(self) -> Outcome:
        plan = self._plan
        # The first answer with log-probabilities may compile kernels, so it is not timed.
        await ask(self._sender, "warming up", [await self._writer.prompt([], 64, 0)])
        # The conversations come last, so that a small pool keeps them rather than the rest.
        for length, depth in plan.needles:
            await self._learn_needle(length, depth)
        chats = await self._begin_chats()
        self._conversations = await self._yardstick.learn_conversations(plan)
        groups = [self._conversations, *reversed(self._learned_needles())]
        verdict = await self._decide(groups, chats, least=0)

        if verdict.lacks_restores:
            self._evictor.keeps_pool, self._chats = True, None
            for group in groups:
                group.start_over()
            chats = await self._begin_chats()
            await self._store_again([self._conversations])
            verdict = await self._decide(groups, chats)
        # What has missed gets the pool to itself.
        for length in plan.retries:
            if verdict.result is Result.RIGHT and self._longest() < plan.enough_of(length):
                self._evictor.keeps_pool = True
                if needle := await self._learn_needle(length, 0.5):
                    verdict = await self._decide([needle])
        if verdict.result is Result.RIGHT and chats and not self._chats:
            self._evictor.keeps_pool = True
            verdict = await self._decide([], await self._begin_chats())
        return self._outcome(verdict)

    async def _learn_needle(self, length: int, depth: float) -> PromptGroup | None:
        prompt = await self._writer.prompt([], length, depth)
        tokens = len(prompt.tokens)
        needle, _ = await self._yardstick.learn(f"needle of {tokens:,} tokens", [prompt])
        self._needles[tokens] = needle or self._needles.get(tokens)
        return needle

    def _learned_needles(self) -> list[PromptGroup]:
        """Returns the needles that have clean hits, the longest first."""
        lengths = sorted(self._needles, reverse=True)
        return [needle for length in lengths if (needle := self._needles[length])]

    def _longest(self) -> int:
        return max((needle.restored_tokens for needle in self._learned_needles()), default=0)

    async def _begin_chats(self) -> Chats | None:
        if self._plan.chats is None:
            return None
        chats = Chats(self._sender, self._writer, self._plan.chats)
        await chats.begin()
        return chats

    async def _decide(
        self, groups: Sequence[PromptGroup], chats: Chats | None = None, least: float = 1
    ) -> Verdict:
        """Evicts and restores, and does so again for the groups whose answers stand out."""
        await self._evictor.evict(least)
        await self._restore(groups[:1])
        if chats:
            await chats.resume()
        await self._restore(groups[1:])
        if chats:
            self._chats = await chats.compare()
        verdict = await self._judge(look=1)
        for look in range(2, LOOKS + 1):
            if not (suspects := verdict.suspects) or verdict.result is Result.WRONG:
                break
            await self._store_again(suspects[::-1])
            await self._evictor.evict(least=1)
            await self._restore(suspects)
            if any(one.own_share(one.restores[-1].restored) < ENOUGH for one in suspects):
                self._evictor.keeps_pool = True
            verdict = await self._judge(look)
        return verdict

    async def _store_again(self, groups: Sequence[PromptGroup]) -> None:
        for group in groups:
            await self._sender.send("storing again", [one.tokens for one in group.prompts])

    async def _restore(self, groups: Sequence[PromptGroup]) -> None:
        for group in groups:
            answers, counts = await ask(self._sender, "restoring", group.prompts)
            group.restores.append(counts)
            for trial, answer in zip(group.trials, answers, strict=True):
                trial.restored.append(answer)

    async def _judge(self, look: int) -> Verdict:
        """Judges all answers so far. If some stand out, it first measures more of the noise."""
        evidence = self._conversations, self._learned_needles()[::-1], self._chats
        verdict = judge(*evidence)
        if not verdict.suspects:
            return verdict
        others = (group for group in verdict.suspects if group is not self._conversations)
        await self._yardstick.compute_again([self._conversations, *others], parts=look)
        return judge(*evidence)

    def _outcome(self, verdict: Verdict) -> Outcome:
        needles, longest = self._learned_needles(), self._longest()
        unchecked = sorted(
            length
            for length, needle in self._needles.items()
            if needle is None or needle.restored_share < ENOUGH
        )
        if verdict.result is Result.RIGHT:
            verdict = self._covering(verdict)
        label = self._sender.label
        return Outcome(
            label, verdict, self._conversations, needles, unchecked, self._chats, longest
        )

    def _covering(self, right: Verdict) -> Verdict:
        """Says what a verdict of right covers. Without a long restore, that is too little."""
        longest, long = self._longest(), self._plan.retries[-1]
        if longest >= self._plan.enough_of(long):
            chats = "and in second turns" if self._chats else "but no decode KV was checked"
            cause = f"{right.cause}, in restores of up to {longest:,} tokens, {chats}"
            return attrs.evolve(right, cause=cause)
        needle = self._needles.get(long + len(self._writer.ending))
        if needle is None:
            why = "got no hit on the GPU to judge it by"
            step = "run the check while the server is idle, or start vLLM with more KV memory"
        elif needle.restores[-1].of_others:
            why, step = "met other traffic", "run the check while the server is idle"
        else:
            why = "missed"
            step = (
                f"give the connector room for more than {long:,} tokens; if it has room, look for"
                " failed stores and loads in vLLM's log"
            )
        cause = (
            f"short restores agree with hits, but no long one was checked: a needle of {long:,}"
            f" tokens {why}, and no needle restored more than {longest:,}"
        )
        return Verdict(Result.UNDECIDED, cause, step)
