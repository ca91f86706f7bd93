# SPDX-License-Identifier: Apache-2.0
"""Engines and their traffic, for the comparison with and without restores."""

import random

import attrs
from hypothesis import strategies as st

from umbp.sim.models import ModelKind

QUESTION_TOKENS = 3
"""What a client adds to a conversation when it comes back."""
OWN_TOKENS = (17, 33)
ANSWER_TOKENS = (6, 14)
TOKENS_MAX = 512
LOOKUP_TIMEOUT_MS = 100
WHOLE_PROMPTS = 4096
"""With this many tokens in a step, no request waits for the step's budget."""


@attrs.frozen(kw_only=True)
class Ask:
    """A request. Its prompt is a conversation and a question."""

    step: int
    conversation: tuple[int, ...]
    is_stored: bool
    answer_tokens: int
    priority: int
    adapter: int


@attrs.frozen(kw_only=True)
class Scenario:
    """An engine and its traffic. The defaults are the simplest values.

    Attributes:
        places: ``--max-num-seqs``.
        room: For how many further requests KV memory has room, beside the longest one and its
            system prompt. None: for all.
        has_priorities: With ``--scheduling-policy priority``, every sixth request is urgent.
        adapters: How many LoRA adapters the requests use.
        max_loras: ``--max-loras``.
        step_s: How long a step takes. Answers to lookups expire by the clock.
        lookup_ms: How long a lookup takes. It is always in time.
        load_steps: How many steps a transfer takes at most.
        system_tokens: Length of the prefix that all prompts share.
        bare_percent: How many of the requests add only their question to it.
        stored_percent: How many of the conversations the pool has.
        burst: How many requests arrive together.
        pause_steps: Steps between two bursts.
        seed: Decides the details of each request.
    """

    kind: ModelKind = ModelKind.DENSE
    places: int = 1
    room: int | None = None
    step_tokens: int = WHOLE_PROMPTS
    has_priorities: bool = False
    adapters: int = 0
    max_loras: int = 1
    async_scheduling: bool = False
    lookup_async: bool = False
    load_overlap: bool = False
    step_s: float = 0.02
    lookup_ms: int = 2
    load_steps: int = 1
    requests: int = 8
    system_tokens: int = 0
    bare_percent: int = 0
    stored_percent: int = 100
    burst: int = 1
    pause_steps: int = 0
    seed: int = 0

    @property
    def lookups_take_steps(self) -> bool:
        """Whether a step may go on without an answer. All its lookups share one time limit."""
        return self.lookup_async or self.lookup_ms * self.requests > LOOKUP_TIMEOUT_MS

    def asks(self) -> list[Ask]:
        """Returns the requests in the order of their arrival, which no answer affects."""
        chance = random.Random(self.seed)
        system = chance.choices(range(500), k=self.system_tokens)

        def own(number):
            if system and chance.randrange(100) < self.bare_percent:
                return ()
            return number, *chance.choices(range(500), k=chance.randrange(*OWN_TOKENS))

        return [
            Ask(
                step=number // self.burst * self.pause_steps,
                conversation=(*system, *own(number)),
                is_stored=chance.randrange(100) < self.stored_percent,
                answer_tokens=chance.randint(*ANSWER_TOKENS),
                priority=int(self.has_priorities and number % 6 < 5),
                adapter=chance.randint(1, self.adapters) if self.adapters else 0,
            )
            for number in range(self.requests)
        ]


def _one_of(*values):
    return st.sampled_from(values)


scenarios = st.builds(
    Scenario,
    kind=_one_of(ModelKind.DENSE, ModelKind.HYBRID, ModelKind.WINDOW),
    places=_one_of(1, 2, 4, 8, 32),
    room=_one_of(None, None, 1, 4, 10),
    step_tokens=_one_of(WHOLE_PROMPTS, WHOLE_PROMPTS, 64),
    has_priorities=st.booleans(),
    adapters=_one_of(0, 0, 3, 8),
    max_loras=_one_of(1, 2),
    async_scheduling=st.booleans(),
    lookup_async=st.booleans(),
    load_overlap=st.booleans(),
    step_s=_one_of(0.02, 1.0),
    lookup_ms=_one_of(2, 35),
    load_steps=_one_of(1, 3, 12),
    requests=_one_of(8, 24, 40),
    system_tokens=_one_of(0, 16, 160),
    bare_percent=_one_of(0, 0, 70),
    stored_percent=_one_of(100, 70, 30),
    burst=_one_of(1, 5, 20),
    pause_steps=_one_of(0, 1, 4, 15),
    seed=st.integers(0, 999),
)
