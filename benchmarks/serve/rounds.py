# SPDX-License-Identifier: Apache-2.0
"""Plays one round of a case against a server, and returns its samples."""

import asyncio
import itertools
import random
import statistics
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import attrs

from benchmarks.serve.agents import AgentLoad, agent_turns
from benchmarks.serve.cases import GAPS, RESTORE, Case, bystanders, prompts
from benchmarks.serve.client import LOADED, LOADS, PREFILL_US, Client
from benchmarks.serve.gpu import ask_gpu
from benchmarks.serve.load import Load, Turn, conversations
from umbp.check.client import ModelAnswer

Sample = dict[str, Any]

_RESTORED: Final = "vllm:external_prefix_cache_hits"
_UTILIZATION_INTERVAL_S: Final = 0.1
_WARM_UP_TOKENS: Final = 3000


async def play(client: Client, case: Case, seed: str) -> Sample:
    """Plays a round. With the same seed, every engine gets the same questions."""
    if isinstance(case.load, AgentLoad):
        return await keep_busy(client, case.load, seed)
    how = {RESTORE: restore, GAPS: gaps}.get(case.kind, converse)
    return await how(client, case.load, seed)


def name_of(seed: str, turn: int = 0, user: int = 0) -> str:
    """Returns the name of a timed request."""
    return f"{seed.replace(' ', '.')}.{turn}.{user}"


def name_in(request_id: str) -> str:
    """Returns the name in vLLM's id of a request, which is cmpl-NAME-0-RANDOM."""
    return request_id.removeprefix("cmpl-").rpartition("-0-")[0]


async def warm_up(client: Client, cases: Sequence[Case], max_tokens: int) -> int:
    """Stores and restores, because the first use compiles. Returns the restored tokens."""
    tokens = min(max_tokens // 2, _WARM_UP_TOKENS)
    load = attrs.evolve(
        prompts(4, tokens, 8, interval_s=0.01), turns=2, question_tokens=(1, tokens // 8), pause_s=0
    )
    for _ in range(2):
        sample = await converse(client, load, "warm-up")
        await client.forget()
    for case in cases:
        if case.kind in (RESTORE, GAPS):
            await play(client, case, f"{case.kind} warm-up")
    return int(sample["restored_tokens"])


@attrs.define
class _User:
    """One conversation. Each prompt contains all earlier questions and answers."""

    seed: str
    number: int
    turns: Sequence[Turn]
    answers: list[ModelAnswer] = attrs.field(factory=list)
    _so_far: list[int] = attrs.field(factory=list)

    async def ask(self, client: Client, question: list[int], length: int) -> None:
        self._so_far += question
        name = name_of(self.seed, len(self.answers), self.number)
        self.answers.append(await client.named(name).ask(self._so_far, length))
        self._so_far += self.answers[-1].tokens

    async def talk(self, client: Client, ahead_s: float) -> None:
        async def announce(so_far: list[int], pause_s: float) -> None:
            if ahead_s and so_far:
                await asyncio.sleep(pause_s - ahead_s)
                await client.ask(so_far, 1)

        async def ask(turn: Turn) -> None:
            await asyncio.sleep(turn.pause_s)
            self._so_far = self._so_far[: turn.kept_tokens]
            await self.ask(client, turn.question, turn.answer_tokens)

        for turn in self.turns[len(self.answers) :]:
            # The question does not wait for the request ahead, so its time shows if that is late.
            await asyncio.gather(announce(list(self._so_far), turn.pause_s), ask(turn))


async def converse(client: Client, load: Load, seed: str) -> Sample:
    """Runs conversations. ``first_s[turn]`` has the times to the first token."""
    users = [_User(seed, *one) for one in enumerate(conversations(load, seed, client.vocabulary))]
    step_s = statistics.median(_gaps_s(await client.ask([10], 16)))
    if load.opens_apart:
        if load.system_tokens:
            # A server has long seen it. Hybrids that begin together would each compute their own.
            await client.ask(users[0].turns[0].question[: load.system_tokens], 1)
        await asyncio.gather(*(user.ask(client, user.turns[0].question, 2) for user in users))
        await client.settle()
    before = await client.counters()
    busy: list[float] = []
    watch = asyncio.create_task(_watch(busy))
    begun_s = time.monotonic()
    await asyncio.gather(*(user.talk(client, load.ahead_s) for user in users))
    total_s = time.monotonic() - begun_s
    watch.cancel()
    prefill_us = (await client.counters() - before)[PREFILL_US]
    await client.settle()
    counters = await client.counters() - before
    answers = [answer for user in users for answer in user.answers[load.opens_apart :]]
    return {
        "begun_s": begun_s,
        "total_s": total_s,
        "step_s": step_s,
        "gpu_idle_s": total_s * (1 - statistics.fmean(busy)) if busy else None,
        "first_s": [[user.answers[at].times_s[0] for user in users] for at in range(load.turns)],
        "gaps_s": [gap for answer in answers for gap in _gaps_s(answer)],
        "prompt_tokens": sum(answer.prompt_tokens for answer in answers),
        "cached_tokens": sum(answer.cached_tokens for answer in answers),
        "answer_tokens": sum(len(answer.tokens) for answer in answers),
        "restored_tokens": counters[_RESTORED],
        LOADED: counters[LOADED],
        LOADS: counters[LOADS],
        "prefill_s": prefill_us / 1e6 / len(answers),
        "preemptions": counters["vllm:num_preemptions"],
        "counters": dict(counters),
    }


@attrs.define
class _Agent:
    """Sends its turns, each after the last answer and a pause.

    Attributes:
        answers: Its answers, each with the time of its question.
    """

    turns: Iterator[Turn]
    answers: list[tuple[float, ModelAnswer]] = attrs.field(factory=list)
    _so_far: list[int] = attrs.field(factory=list)

    async def ask(self, client: Client, turn: Turn) -> ModelAnswer:
        prompt = self._so_far[: turn.kept_tokens] + turn.question
        answer = await client.ask(prompt, turn.answer_tokens)
        self._so_far = prompt + answer.tokens
        return answer

    async def work(self, client: Client, until_s: float) -> None:
        for turn in self.turns:
            if time.monotonic() + turn.pause_s >= until_s:
                return
            await asyncio.sleep(turn.pause_s)
            self.answers.append((time.monotonic(), await self.ask(client, turn)))


async def keep_busy(client: Client, load: AgentLoad, seed: str) -> Sample:
    """Runs agents for a fixed time, after vLLM has computed their conversations so far.

    ``ended_turns`` counts the answers that end on the clock. The times are those of all turns that
    wait for their first token on the clock, also if it comes afterwards.
    """
    agents = [
        _Agent(agent_turns(load, seed, number, client.vocabulary))
        for number in range(load.conversations)
    ]
    # The agents' numbers follow their lengths, and a pool keeps the latest.
    random.Random(seed).shuffle(agents)
    step_s = statistics.median(_gaps_s(await client.ask([10], 16)))
    await asyncio.gather(*(agent.ask(client, next(agent.turns)) for agent in agents))
    await client.settle()
    before = await client.counters()
    begun_s = time.monotonic() + load.lead_s
    until_s = begun_s + load.timed_s
    await asyncio.gather(*(agent.work(client, until_s) for agent in agents))
    await client.settle()
    counters = await client.counters() - before
    asked = [one for agent in agents for one in agent.answers]
    answers = [answer for at_s, answer in asked if at_s + answer.times_s[0] > begun_s]
    if not (gaps_s := [gap for answer in answers for gap in _gaps_s(answer)]):
        raise RuntimeError(f"no agent has had a turn in {load.timed_s:g} s")
    return {
        "total_s": load.timed_s,
        "step_s": step_s,
        "ended_turns": sum(begun_s < at_s + one.times_s[-1] <= until_s for at_s, one in asked),
        "first_s": [[answer.times_s[0] for answer in answers]],
        "turn_s": statistics.fmean(answer.times_s[-1] for answer in answers),
        "gap_s": statistics.fmean(gaps_s),
        "prompt_tokens": sum(answer.prompt_tokens for answer in answers),
        "cached_tokens": sum(answer.cached_tokens for answer in answers),
        "restored_tokens": counters[_RESTORED],
        LOADED: counters[LOADED],
        "preemptions": counters["vllm:num_preemptions"],
        "counters": dict(counters),
    }


async def _watch(busy: list[float]) -> None:
    """Appends the GPU's utilization to a list at regular intervals."""
    while (rates := ask_gpu("UtilizationRates")) is not None:
        busy.append(rates.gpu / 100)
        await asyncio.sleep(_UTILIZATION_INTERVAL_S)


def _questions(client: Client, load: Load, seed: str) -> list[list[int]]:
    return [turns[0].question for turns in conversations(load, seed, client.vocabulary)]


async def restore(client: Client, load: Load, seed: str) -> Sample:
    """Times one prompt without cached KV, with the prefix cache, and with restored KV."""
    (prompt,) = _questions(client, load, seed)
    sample: Sample = {}
    for kind in ("cold", "hit", "restored"):
        if kind != "hit":
            await client.forget()
        before, sample["begun_s"] = await client.counters(), time.monotonic()
        await client.settle()
        answer = await (client.named(name_of(seed)) if kind == "restored" else client).ask(
            prompt, 1
        )
        sample |= {f"{kind}_s": answer.times_s[0], f"{kind}_cached": answer.cached_tokens}
    await client.settle()
    return sample | {LOADED: (await client.counters() - before)[LOADED]}


async def gaps(client: Client, load: Load, seed: str) -> Sample:
    """Measures times between tokens on a quiet engine, during cache hits, and during restores."""
    long = _questions(client, load, seed)
    short = _questions(client, bystanders(load), "bystanders")
    length = load.answer_tokens[0]

    async def beside(arrivals: Sequence[list[int]]) -> list[float]:
        decoded = asyncio.Semaphore(0)

        async def arrive() -> None:
            for prompt in arrivals:
                for _ in range(len(short) * length // (len(arrivals) + 1)):
                    await decoded.acquire()
                await client.ask(prompt, 1)

        await client.settle()
        running = asyncio.gather(*(client.ask(one, length, decoded.release) for one in short))
        answers, _ = await asyncio.gather(running, arrive())
        return [gap for answer in answers for gap in _gaps_s(answer)]

    await client.forget()
    for prompt in long:
        await client.ask(prompt, 1)
    sample: Sample = {"quiet": await beside([]), "hits": await beside(long)}
    await client.forget()
    before = await client.counters()
    sample["restores"] = await beside(long)
    return sample | {"restored_tokens": (await client.counters() - before)[_RESTORED]}


def _gaps_s(answer: ModelAnswer) -> list[float]:
    """Returns the times between tokens."""
    return [later - earlier for earlier, later in itertools.pairwise(answer.times_s)]
