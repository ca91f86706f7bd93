# SPDX-License-Identifier: Apache-2.0
"""The requests that an engine serves twice, for the comparisons with and without restores."""

import random
from typing import Final

import attrs

QUESTION_TOKENS: Final = 3
"""What a client adds to a conversation when it comes back."""
OWN_TOKENS: Final = (17, 33)
TOKENS_MAX: Final = 512
WHOLE_PROMPTS: Final = 4096
"""With this many tokens in a step, no request waits for the step's budget."""


@attrs.frozen(kw_only=True)
class Ask:
    """A request. Its prompt is a conversation and a question. It arrives in ``step`` or later."""

    step: int
    conversation: tuple[int, ...]
    is_stored: bool
    answer_tokens: int
    priority: int
    adapter: int


@attrs.frozen(kw_only=True)
class Traffic:
    """The requests of a comparison. The defaults are the simplest values.

    Attributes:
        room: For how many further requests the KV cache has room, beside the longest one and its
            system prompt. None: for all.
        load_steps: How many steps a transfer takes at most.
        system_tokens: Length of the prefix that all prompts share.
        bare_percent: How many of the requests add only their question to it.
        stored_percent: How many of the conversations the pool has.
        answer_tokens: The shortest answer and the longest.
        burst: How many requests arrive together.
        pause_steps: Steps between two bursts.
        clients: No request arrives while this many are open. None: no answer affects arrivals.
    """

    room: int | None = None
    load_steps: int = 1
    requests: int = 8
    system_tokens: int = 0
    bare_percent: int = 0
    stored_percent: int = 100
    answer_tokens: tuple[int, int] = (6, 14)
    burst: int = 1
    pause_steps: int = 0
    clients: int | None = None

    def asks(self, seed: int, adapters: int, *, has_priorities: bool) -> list[Ask]:
        """Returns the requests in order. With priorities, every sixth one is urgent."""
        chance = random.Random(seed)
        system = chance.choices(range(500), k=self.system_tokens)

        def own(number: int) -> tuple[int, ...]:
            if system and chance.randrange(100) < self.bare_percent:
                return ()
            return number, *chance.choices(range(500), k=chance.randrange(*OWN_TOKENS))

        return [
            Ask(
                step=number // self.burst * self.pause_steps,
                conversation=(*system, *own(number)),
                is_stored=chance.randrange(100) < self.stored_percent,
                answer_tokens=chance.randint(*self.answer_tokens),
                priority=int(has_priorities and number % 6 < 5),
                adapter=chance.randint(1, adapters) if adapters else 0,
            )
            for number in range(self.requests)
        ]


@attrs.frozen(kw_only=True)
class Crowd:
    """Chats that come back one after the other, beside a *flood* of requests that never pauses.

    Times count in full steps. The defaults are the simplest values.

    Attributes:
        burst: So many chats come at once at the start.
        pause: The mean time between two further chats.
        kept_percent: How many of the chats the pool still has. The GPU has none.
        patience: A chat gives up after this time without a first token, and tries twice more.
        flood_clients: Each sends its next request when its last one has its first token. None: a
            request arrives in every step.
        flood_tokens: The new tokens of each such request.
        system_tokens: The prefix that these requests share.
        is_flood_less_urgent: This needs an engine with priorities.
        room: For how many chats the GPU has room.
    """

    chats: int = 24
    burst: int = 1
    pause: int = 6
    answer_tokens: int = 2
    kept_percent: int = 0
    patience: int | None = None
    flood_clients: int | None = None
    flood_tokens: int = 3
    system_tokens: int = 0
    is_flood_less_urgent: bool = False
    room: int = 24
