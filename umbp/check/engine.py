# SPDX-License-Identifier: Apache-2.0
"""Has one engine compute prompts, hit them, evict them and restore them."""

import asyncio
import math
import secrets
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Final, TypeVar

import attrs

from umbp.check.client import Answer, Client, ServerError
from umbp.check.compare import Trial
from umbp.check.plan import ANSWER_TOKENS, Plan
from umbp.check.prompts import Prompt, Writer
from umbp.check.server import Counts, Server, Undecided, read_counts
from umbp.check.verdict import ENOUGH, Group, Result, Verdict, judge

T = TypeVar("T")

_LIKELIEST: Final = 5
_COUNTER_READS: Final = 50
_COUNTER_PAUSE_S: Final = 0.1
_FILLERS_AT_ONCE: Final = 4
_PROBES: Final = (0.1, 0.2, 0.3, 0.45, 0.6, 0.8, 1.0, 1.1, 1.3, 1.6, 2.0, 3.0, 5.0, 8.0)
"""After how many times the size of the GPU's cache an eviction looks whether it is done. With
recurrent state or sliding windows, the size that vLLM reports holds only for long prompts."""
_DEPTHS: Final = (0.1, 0.3, 0.5, 0.7, 0.9)


async def together(works: Iterable[Coroutine[object, object, T]]) -> list[T]:
    """Runs coroutines at once. If one fails, it ends the others."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@attrs.frozen
class Outcome:
    """The verdict on an engine, and its evidence. ``unchecked`` has lengths of needles."""

    engine: str
    verdict: Verdict
    conversations: Group | None = None
    needles: Sequence[Group] = ()
    unchecked: Sequence[int] = ()


@attrs.define
class Engine:
    """One data-parallel engine of a server. ``show`` takes a line of progress."""

    _client: Client
    _server: Server
    label: str
    _writer: Writer
    _show: Callable[[str], None]
    _probe_tokens: int = attrs.field(default=0, init=False)

    async def shortest_hit(self) -> int:
        """Returns the shortest length that hits. With a drafter, it is more than a block."""
        length = self._server.block_tokens
        while length + 1 < self._server.model_tokens and length <= 8192:
            prompts = [self._writer.filler(length)]
            _, first = await self._send("trying the cache", prompts, 1)
            if not first.looked_up:
                raise Undecided(
                    "the server has no KV connector", "start vLLM with --kv-transfer-config"
                )
            _, second = await self._send("trying the cache", prompts, 1)
            # Hits may be those of other clients. Four blocks are enough for any drafter.
            is_ours = not second.foreign or length >= 4 * self._server.block_tokens
            if second.hit and is_ours:
                self._probe_tokens = length
                return length
            length *= 2
        raise Undecided(
            "vLLM's own cache gave no hit, so there is nothing to judge restores by",
            "start vLLM with --enable-prefix-caching, and a --max-model-len of several blocks",
        )

    async def check(self, plan: Plan) -> Outcome:
        # The conversations come last, so that a small pool keeps them rather than the needles.
        needles, skipped = [], []
        for length, depth in plan.needles:
            prompt = await self._writer.prompt([], length, depth)
            needle, _ = await self._learn(f"needle of {len(prompt.tokens):,} tokens", [prompt])
            needles += [needle] if needle else []
            skipped += [] if needle else [len(prompt.tokens)]
        conversations = await self._learn_conversations(plan)
        groups = [conversations, *reversed(needles)]

        for attempt in range(2):
            await self._restore(groups, plan, least=attempt)
            verdict = judge(conversations, needles)
            if verdict.result is Result.WRONG or verdict.may_change:
                await self._compute_again(groups, parts=1 + attempt)
                verdict = judge(conversations, needles)
            if not verdict.may_change:
                break
        missed = (needle.trials[0] for needle in needles if needle.restored_share < ENOUGH)
        unchecked = sorted(skipped + [len(trial.prompt.tokens) for trial in missed])
        if unchecked and verdict.result is Result.RIGHT:
            lengths = " and ".join(f"{length:,}" for length in unchecked)
            cause = f"{verdict.cause}, but needles of {lengths} tokens missed, and are not checked"
            verdict = attrs.evolve(verdict, cause=cause)
        return Outcome(self.label, verdict, conversations, needles, unchecked)

    async def _learn_conversations(self, plan: Plan) -> Group:
        """Computes and hits the conversations, as many at a time as the GPU's cache holds."""
        system = await self._writer.system_prompt(plan.system_tokens)
        # A hybrid keeps a state only where a prompt has ended.
        await self._send("system prompt", [system + self._writer.ending], 1)
        found = Group([], 0)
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

    async def _learn(self, what: str, prompts: Sequence[Prompt]) -> tuple[Group | None, Counts]:
        """Computes prompts, and hits them twice. Returns no group if the hits are no yardstick."""
        computed, counts = await self._answer(f"computing {what}", prompts)
        if not _is_computed(counts, prompts):
            return None, counts
        hits, hit_tokens = [], 0
        # The second hits get other batches, so that they show how answers vary with the batch.
        for order, at_once in ((1, len(prompts)), (-1, math.ceil(len(prompts) / 5))):
            answers, counts = await self._answer(f"hitting {what}", prompts[::order], at_once)
            if not _is_hit(counts, prompts):
                return None, counts
            hits.append(answers[::order])
            hit_tokens = min(counts.hit, counts.total - counts.foreign)
        trials = [
            Trial(prompt, [first], (one, other))
            for prompt, first, one, other in zip(prompts, computed, *hits, strict=True)
        ]
        return Group(trials, hit_tokens), counts

    async def _restore(self, groups: Sequence[Group], plan: Plan, least: float) -> None:
        await self._evict(plan, least)
        for group in groups:
            answers, counts = await self._answer("restoring", _prompts(group))
            group.restores.append(counts)
            for trial, answer in zip(group.trials, answers, strict=True):
                trial.restored.append(answer)

    async def _evict(self, plan: Plan, least: float) -> None:
        """Sends other prompts until the GPU has lost all earlier ones, and at least ``least``
        times the size of its cache. More than is needed could push them out of the pool, too.

        vLLM evicts the oldest blocks first. So it is done when a younger prompt no longer hits.
        """
        shares = [share for share in _PROBES if share >= least]
        probes = [self._writer.filler(self._probe_tokens) for _ in shares]
        await self._send("evicting", probes, 1, _FILLERS_AT_ONCE)
        sent = 0
        for share, probe in zip(shares, probes, strict=True):
            count = math.ceil(share * self._server.cache_tokens / plan.filler_tokens) - sent
            fillers = [self._writer.filler(plan.filler_tokens) for _ in range(count)]
            what = f"evicting, up to {share:.0%} of the GPU's cache"
            if fillers:
                await self._send(what, fillers, 1, _FILLERS_AT_ONCE)
            sent += count
            _, counts = await self._send(what, [probe], 1)
            # If the hits may be those of other clients, only the size of the cache is known.
            if not counts.hit or (counts.foreign and share > 1):
                return

    async def _compute_again(self, groups: Sequence[Group], parts: int) -> None:
        """Shows how far answers differ if all of their KV was computed in other batches."""
        usual, self._client = self._client, self._client.adding(cache_salt=secrets.token_hex(16))
        for group in groups:
            prompts = _prompts(group)[::-1]
            at_once = math.ceil(len(prompts) / parts)
            answers, counts = await self._answer("computing again", prompts, at_once)
            if _is_computed(counts, prompts):
                for trial, answer in zip(group.trials, answers[::-1], strict=True):
                    trial.computed.append(answer)
        self._client = usual

    async def _answer(
        self, what: str, prompts: Sequence[Prompt], at_once: int | None = None
    ) -> tuple[list[Answer], Counts]:
        return await self._send(what, [one.tokens for one in prompts], ANSWER_TOKENS, at_once)

    async def _send(
        self, what: str, prompts: Sequence[Sequence[int]], length: int, at_once: int | None = None
    ) -> tuple[list[Answer], Counts]:
        """Returns answers of ``length`` tokens, and where vLLM has taken the prompts' KV from."""
        client, is_compared = self._client, length == ANSWER_TOKENS
        if is_compared:
            client = client.adding(logprobs=_LIKELIEST, return_tokens_as_token_ids=True)
        slots, done = asyncio.Semaphore(at_once or len(prompts)), 0

        async def ask(prompt: Sequence[int]) -> Answer:
            nonlocal done
            async with slots:
                answer = await client.ask(prompt, length)
            if is_compared and sum(map(bool, answer.logprobs)) != length:
                raise ServerError("an answer lacks its log-probabilities")
            done += 1
            self._show(f"{what}: {done} of {len(prompts)}")
            return answer

        self._show(f"{what}: 0 of {len(prompts)}")
        before = await read_counts(client, self.label)
        answers = await together(map(ask, prompts))
        for _ in range(_COUNTER_READS):
            counts = (await read_counts(client, self.label)).since(before, sum(map(len, prompts)))
            if counts.foreign >= 0:
                return answers, counts
            await asyncio.sleep(_COUNTER_PAUSE_S)
        raise Undecided(
            "the counters in /metrics have missed requests of the check",
            "give the URL of one vLLM server, not that of a router or a load balancer",
        )


def _prompts(group: Group) -> list[Prompt]:
    return [trial.prompt for trial in group.trials]


def _own_tokens(prompts: Sequence[Prompt]) -> int:
    return sum(len(prompt.tokens) - prompt.shared_tokens for prompt in prompts)


def _excused(counts: Counts, prompts: Sequence[Prompt]) -> int:
    """Returns how many restored tokens may pass as those of other clients."""
    return min(counts.foreign, _own_tokens(prompts) // 10)


def _is_computed(counts: Counts, prompts: Sequence[Prompt]) -> bool:
    """Returns whether a connector has given the prompts no more than their system prompt."""
    shared = sum(prompt.shared_tokens for prompt in prompts)
    return counts.restored <= shared + _excused(counts, prompts)


def _is_hit(counts: Counts, prompts: Sequence[Prompt]) -> bool:
    """Returns whether KV came from the GPU. If it was restored, a fault would pass as noise."""
    shared = sum(prompt.shared_tokens for prompt in prompts)
    has_hit = counts.hit - shared >= _own_tokens(prompts) // 4
    return has_hit and counts.restored <= _excused(counts, prompts)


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
