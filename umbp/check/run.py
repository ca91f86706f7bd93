# SPDX-License-Identifier: Apache-2.0
"""Checks all engines of a server, and turns each failure into one line."""

import asyncio
import functools
from collections.abc import Callable, Sequence
from typing import Final

import aiohttp
import attrs

from umbp.check.client import Client, ServerError, open_session
from umbp.check.engine import Engine, Outcome, shortest_hit
from umbp.check.plan import CHATS, Hit, Plan, make_plan
from umbp.check.prompts import PromptWriter
from umbp.check.reaching import clean_key, root_url, why_unreachable
from umbp.check.sender import Sender, together
from umbp.check.server import ONE_SERVER, NotVllm, Server, Undecided, has_traffic, read_server
from umbp.check.verdict import Result, Verdict

_FIRST_ANSWER_S: Final = 30.0
_MESSAGE_LENGTH: Final = 400


@attrs.frozen(kw_only=True)
class Settings:
    """The flags of ``umbp check``."""

    url: str
    api_key: str = attrs.field(repr=False)
    conversations: int
    max_length: int | None
    timeout_s: float


@attrs.frozen
class Operator:
    """The person who runs the check.

    Attributes:
        tell: Takes a line to print.
        show: Takes a line of progress.
        agrees: Asks whether to go on although the server has other traffic.
    """

    tell: Callable[[str], None]
    show: Callable[[str], None]
    agrees: Callable[[], bool]


@attrs.frozen
class Findings:
    """The verdict on a server, which is the gravest one on its engines."""

    verdict: Verdict
    server: Server | None = None
    outcomes: Sequence[Outcome] = ()


def run_check(settings: Settings, operator: Operator) -> Findings:
    """Checks a server. Raises an ``UmbpError`` if it cannot be reached, or refuses."""
    url, key = root_url(settings.url), clean_key(settings.api_key)
    doing = ""

    def show(text: str) -> None:
        nonlocal doing
        doing = f" ({text})"
        operator.show(text)

    async def run() -> Findings:
        async with open_session(key, min(settings.timeout_s, _FIRST_ANSWER_S)) as session:
            server = await read_server(Client(session, url))
        async with open_session(key, settings.timeout_s) as session:
            client = Client(session, url, {"model": server.model})
            return await _check(client, server, settings, attrs.evolve(operator, show=show))

    try:
        return asyncio.run(run())
    except Undecided as error:
        return Findings(_undecided(error))
    except (ServerError, aiohttp.ClientError, asyncio.TimeoutError) as error:
        cause, step = _explain(error, has_key=bool(key))
        # A server may repeat the key in its error.
        line = f"{url}: {cause}".replace(key, "***") if key else f"{url}: {cause}"
        raise ServerError(f"{line[:_MESSAGE_LENGTH]}{doing}; {step}") from None


async def _check(
    client: Client, server: Server, settings: Settings, operator: Operator
) -> Findings:
    writer = PromptWriter(client)
    await writer.prepare()
    plan_for = functools.partial(
        make_plan,
        server,
        writer,
        conversations=settings.conversations,
        longest=settings.max_length or server.model_tokens,
    )
    plan = plan_for(Hit(server.block_tokens))
    operator.tell(_announcement(server, plan, len(writer.ending)))
    if not writer.has_tokenizer:
        operator.tell("/tokenize does not work here, so the prompts mean nothing to the model.")
    if await has_traffic(client) and not operator.agrees():
        raise Undecided(
            "the server has other traffic, which the check would slow down, or this is a router"
            " that shows another engine's metrics each time",
            "run the check on one vllm serve while it is idle, or add --yes",
        )
    are_several = len(server.engines) > 1

    async def check_engine(rank: int, label: str) -> Outcome:
        def show(text: str) -> None:
            operator.show(f"engine {label}: {text}" if are_several else text)

        to_rank = attrs.evolve(client, headers={"X-data-parallel-rank": str(rank)})
        sender = Sender(
            to_rank if are_several else client, label, show, settings.timeout_s
        ).salted()
        try:
            hit = await shortest_hit(sender, server, writer)
            return await Engine(sender, server, writer, plan_for(hit)).check()
        except Undecided as error:
            return Outcome(label, _undecided(error))

    outcomes = await together(check_engine(*engine) for engine in enumerate(server.engines))
    gravest = min(outcomes, key=_standing)
    verdict = gravest.verdict
    if are_several and verdict.result is not Result.RIGHT:
        verdict = attrs.evolve(verdict, cause=f"on engine {gravest.engine}, {verdict.cause}")
    return Findings(verdict, server, outcomes)


def _standing(outcome: Outcome) -> tuple[int, bool, int]:
    """Puts the gravest verdict first, and among equal ones the one that covers least."""
    rank = list(Result).index(outcome.verdict.result)
    return rank, outcome.chats is not None, outcome.longest_restore


def _undecided(error: Undecided) -> Verdict:
    return Verdict(Result.UNDECIDED, str(error), error.step)


def _announcement(server: Server, plan: Plan, question_tokens: int) -> str:
    count = len(server.engines)
    where = f" to each of {count} engines" if count > 1 else ""
    longest = plan.needles[0][0] + question_tokens
    return (
        f"{server.model}: the check sends about {round(plan.tokens, -3):,} tokens{where}, and more"
        " if it must try again. This pushes other KV out of the caches. "
        f"It sends {plan.conversations} conversations, {CHATS if plan.chats else 'no'} chats,"
        f" needles of up to {longest:,} tokens, and"
        f" prompts that fill the GPU's cache of {server.cache_tokens:,} tokens."
    )


def _explain(error: Exception, *, has_key: bool) -> tuple[str, str]:
    """Returns the cause of a failure, and what to do."""
    if why := why_unreachable(error, has_key=has_key):
        return why
    assert isinstance(error, ServerError)
    is_failure = error.status in (400, 429) or (error.status or 500) >= 500
    if is_failure and not isinstance(error, NotVllm):
        return str(error), "look at vLLM's flags and log. If this is a router, give an engine's URL"
    return str(error), ONE_SERVER
