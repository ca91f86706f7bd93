# SPDX-License-Identifier: Apache-2.0
"""The cases of the benchmark: their loads, and the memory that engines get for them."""

import math
from typing import Final

import attrs

from benchmarks.serve.agents import AgentLoad
from benchmarks.serve.load import Load
from benchmarks.serve.models import PLAIN, Model

RESTORE: Final = "restore"
GAPS: Final = "gaps"
NO_HITS: Final = "no_hits"
DOCUMENTS: Final = "documents"
DOCUMENT_LABELS: Final = ("hybrid documents", "windows documents")
CHATS: Final = ("chat", "full")
AGENTS: Final = ("agent", "agent_shared", "agent_ahead", DOCUMENTS)
CROWDED: Final = {CHATS: 1 / 3, AGENTS: 0.6}
"""Cases whose conversations fit into the pool, and the share of them that fits into KV memory.

The cases of a key have the same memory. Agents need room for six conversations: with less, turns
wait for blocks, which no connector can change."""
SMALL_POOL: Final = ("small_pool", "full_small_pool")
UNDER_LOAD: Final = {"agents_below": 16, "agents_around": 24, "agents_beyond": 40}
"""Cases whose agents never end, and how many there are."""
KV_AGENTS: Final = 10
POOL_AGENTS: Final = 20
"""How many of their mean conversations fit into KV memory, and into the pool."""

LEFT_TOKENS: Final = 8
"""Tokens after the last whole block, so that every engine computes the same tokens after a hit.

If a prompt ended with a block, some connectors would restore even its last token. vLLM would then
run a captured decode step, while an engine with a prefix-cache hit computes a whole block."""

POOL_SHARE: Final = 1.2
"""How much of all conversations fits into host memory. KV of earlier rounds fills the rest, and is
evicted. KV memory holds at most half as much as host memory, even if the user lowers this share."""
AMPLE_SHARE: Final = 1.25
"""Room for all of a load, even if its random lengths are above their mean."""
STATES_OF_A_TURN: Final = 2
"""Recurrent states that a request holds while it runs, or leaves behind."""
_TOKENS_UNDER_WAY: Final = 2 * 8192
"""What vLLM computes in two steps. Meanwhile, it keeps these tokens in each sliding window."""


def prompts(count: int, tokens: int, answer_tokens: int, interval_s: float = 0.5) -> Load:
    """Returns a load of unrelated prompts."""
    return Load(
        conversations=count,
        turns=1,
        system_tokens=0,
        first_tokens=(tokens, tokens),
        answer_tokens=(answer_tokens, answer_tokens),
        interval_s=interval_s,
    )


def bystanders(load: Load) -> Load:
    """Returns the requests that decode while the long prompts of case ``gaps`` arrive."""
    return prompts(16, 128, load.answer_tokens[0], interval_s=0)


_AGENT: Final = Load(
    conversations=11,
    turns=6,
    first_tokens=(14000, 22000),
    question_tokens=(200, 1200),
    pause_s=3.0,
    opens_apart=True,
)
_SHARED: Final = attrs.evolve(
    _AGENT, conversations=20, system_tokens=12000, first_tokens=(4500, 10000), pause_s=4.0
)
_DOCUMENTS: Final = attrs.evolve(
    _SHARED, system_tokens=0, first_tokens=(7500, 10000), question_tokens=(20, 300), asks_anew=True
)
_AHEAD_S: Final = 0.5
_FULL: Final = Load(conversations=32, turns=7, pause_s=0, opens_apart=True)
LOADS: Final = {
    RESTORE: prompts(1, 8192 + LEFT_TOKENS, 1),
    "chat": Load(conversations=40, pause_s=4.0),
    "agent": _AGENT,
    "agent_shared": _SHARED,
    "agent_ahead": attrs.evolve(_SHARED, ahead_s=_AHEAD_S),
    DOCUMENTS: _DOCUMENTS,
    "full": _FULL,
    NO_HITS: prompts(12, 8192, 1024),
    "full_small_pool": _FULL,
    "small_pool": Load(),
    GAPS: prompts(4, 8192 + LEFT_TOKENS, 200),
}
SHORT_LOADS: Final = LOADS | {
    "chat": Load(conversations=32, turns=3, pause_s=3.2, opens_apart=True),
    "agent": attrs.evolve(_AGENT, turns=4, first_tokens=(12000, 18000), pause_s=2.6),
    "agent_shared": attrs.evolve(_SHARED, turns=3),
    "agent_ahead": attrs.evolve(_SHARED, turns=3, ahead_s=_AHEAD_S),
    DOCUMENTS: attrs.evolve(_DOCUMENTS, turns=3, pause_s=2.6),
    "full": attrs.evolve(_FULL, turns=4),
    NO_HITS: prompts(4, 8192, 256),
    "full_small_pool": attrs.evolve(_FULL, conversations=24, turns=4),
}
"""Nearly as many requests a second, in rounds that are half as long."""

_SMALL_CHAT: Final = Load(
    conversations=8,
    turns=3,
    system_tokens=32,
    first_tokens=(400, 600),
    question_tokens=(10, 30),
    answer_tokens=(3, 6),
    pause_s=0.2,
)
_SMALL_FULL: Final = attrs.evolve(_SMALL_CHAT, pause_s=0, opens_apart=True)
_SMALL_AGENT: Final = attrs.evolve(
    _SMALL_CHAT, conversations=11, first_tokens=(600, 800), opens_apart=True
)
_SMALL_SHARED: Final = attrs.evolve(
    _SMALL_AGENT, conversations=20, system_tokens=512, first_tokens=(300, 400)
)
SMALL_LOADS: Final = {
    RESTORE: prompts(1, 512 + LEFT_TOKENS, 1),
    "chat": _SMALL_CHAT,
    "agent": _SMALL_AGENT,
    "agent_shared": _SMALL_SHARED,
    "agent_ahead": attrs.evolve(_SMALL_SHARED, ahead_s=3.0),
    DOCUMENTS: attrs.evolve(_SMALL_SHARED, system_tokens=0, asks_anew=True),
    "full": _SMALL_FULL,
    NO_HITS: prompts(2, 512, 8, interval_s=0.1),
    "full_small_pool": _SMALL_FULL,
    "small_pool": _SMALL_CHAT,
    GAPS: prompts(4, 512 + LEFT_TOKENS, 20),
}
"""The same cases for a tiny model on a CPU."""
KINDS_OF_CASES: Final = (*LOADS, *UNDER_LOAD)


def agent_load(agents: int, *, short: bool, small: bool) -> AgentLoad:
    """Returns the load of a case in ``UNDER_LOAD``."""
    if small:
        return AgentLoad(agents, 0.2, 1.0, prompt_scale=256, question_scale=384, answer_scale=128)
    return AgentLoad(agents, lead_s=2.0, timed_s=9.0) if short else AgentLoad(agents)


def label_of(model: str, kind: str) -> str:
    """Returns the name of a case in the results, such as ``chat`` or ``hybrid chat``."""
    return kind if model == PLAIN else f"{model} {kind}"


def kind_of_case(label: str) -> str:
    """Returns one of ``KINDS_OF_CASES`` for the name of a case."""
    return label.split()[-1]


@attrs.frozen
class Case:
    """A load, and how often each engine runs it."""

    label: str
    load: Load | AgentLoad
    rounds: int = attrs.field(eq=False)

    @property
    def kind(self) -> str:
        """One of ``KINDS_OF_CASES``."""
        return kind_of_case(self.label)

    @property
    def has_timeline(self) -> bool:
        """Whether a timeline can split its first tokens."""
        return isinstance(self.load, Load) and self.load.turns > 1


@attrs.frozen(order=True)
class Memory:
    """How many tokens fit into an engine's KV memory, and into its connector's host memory."""

    kv_tokens: int
    pool_tokens: int


def _tokens(model: Model, load: Load, turns: int) -> int:
    """Returns the size of all conversations, with the states of some turns."""
    return load.tokens + load.conversations * turns * STATES_OF_A_TURN * model.state_tokens


def request_tokens(model: Model, load: Load | AgentLoad) -> int:
    """Returns the KV memory that the longest request needs. Blocks may be as large as a state."""
    in_windows = model.window_groups * min(load.max_tokens, _TOKENS_UNDER_WAY)
    return load.max_tokens + in_windows + (STATES_OF_A_TURN + 2) * model.state_tokens


def rounds_to_age(model: Model, load: Load, memory: Memory) -> int:
    """Returns the number of the first round that finds the pool full of ended conversations."""
    stored = load.tokens + load.conversations * model.state_tokens  # The least that a pool keeps.
    return math.ceil(memory.pool_tokens / stored) + 1


def ample_memory(model: Model, case: Case) -> Memory:
    """Returns memory in which nothing of a round is evicted."""
    if isinstance(case.load, AgentLoad):
        tokens = case.load.conversations * request_tokens(model, case.load)
        return Memory(tokens, tokens)
    loads = [case.load, bystanders(case.load)] if case.kind == GAPS else [case.load]
    tokens = int(AMPLE_SHARE * sum(_tokens(model, load, load.turns) for load in loads))
    longest = request_tokens(model, case.load)
    return Memory(max(tokens, 2 * longest), max(2 * tokens, 8 * longest))


def crowded_memory(model: Model, loads: list[Load], kv_share: float, pool_share: float) -> Memory:
    """Returns the memory for cases in ``CROWDED``, if one server runs all these loads."""
    in_use = max(_tokens(model, load, 1) for load in loads)
    stored = max(_tokens(model, load, load.turns) for load in loads)
    return Memory(int(min(kv_share, pool_share / 2) * in_use), int(pool_share * stored))


def small_memory(model: Model, load: Load) -> Memory:
    """Returns the memory for a case in ``SMALL_POOL``."""
    half = _tokens(model, load, 1) // 2
    return Memory(half, half)


def agents_memory(model: Model, load: AgentLoad) -> Memory:
    """Returns the memory for a case in ``UNDER_LOAD``, whatever its number of agents."""
    one = load.mean_tokens + STATES_OF_A_TURN * model.state_tokens
    return Memory(KV_AGENTS * one, POOL_AGENTS * one)
