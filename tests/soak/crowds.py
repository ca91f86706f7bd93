# SPDX-License-Identifier: Apache-2.0
"""Serves a ``Crowd`` with umbp and without it, and tests the property of ``lab/waiting.py``."""

import itertools
import math
import random
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import attrs

from lab.sim.adapters import adapter_request
from lab.sim.engine import NoProgress
from lab.sim.memory import OracleError
from lab.sim.requests import SimRequest
from lab.waiting import FEW_STEPS, Waited, Waits, harm
from soak.engine import ScenarioEngine, open_world
from soak.harm_runs import NO_TRANSFERS, blocks_needed, hang_of
from soak.models import model_of
from soak.scenario import Feature, Scenario
from soak.traffic import QUESTION_TOKENS
from soak.watcher import Watcher
from umbp.keys import PREFIX_BYTES

CHAT_TOKENS: Final = 96
CHATS, FLOOD = "chats", "flood"
_TRIES: Final = 3
_EMPTY_STEP: Final = 0.2
"""What any step costs, as a share of a full one."""
_STEPS_MAX: Final = 20_000


class Harmed(OracleError):
    """A class of requests waits much longer than with vLLM alone."""


@attrs.define(eq=False)
class _Turn:
    """A prompt whose client waits for the first token. ``request`` is its present try."""

    kind: str
    prompt: Sequence[int]
    adapter: int
    began: Waited
    request: SimRequest | None = None
    tried_s: float = 0.0
    tries: int = 0


def require_no_harm(
    scenario: Scenario, watchers: Iterable[Callable[[ScenarioEngine], Watcher]]
) -> ScenarioEngine:
    """Raises ``Harmed`` if umbp breaks the property. Returns its engine, which has ended."""
    alone, ours = (CrowdEngine(scenario, has_umbp=one) for one in (False, True))
    ours.watchers += [watch(ours) for watch in watchers]
    theirs, found = alone.serve(), ours.serve()
    for kind, waits in found.items():
        # Each step under way delays a lookup, a load and its report.
        if harm(waits, theirs[kind], FEW_STEPS * ours.depth) > 1:
            raise Harmed(f"the {kind} wait too long: {[waits]}, and without umbp {[theirs[kind]]}")
    return ours


class CrowdEngine(ScenarioEngine):
    """Its steps take time by their tokens. Without umbp, requests neither load nor store."""

    def __init__(self, scenario: Scenario, *, has_umbp: bool) -> None:
        self._crowd = crowd = scenario.crowd
        groups = model_of(scenario).groups
        chat = blocks_needed(groups, CHAT_TOKENS + QUESTION_TOKENS + crowd.answer_tokens)
        flood = blocks_needed(groups, crowd.system_tokens + crowd.flood_tokens + 1)
        options = attrs.evolve(
            scenario.options,
            num_blocks=1 + crowd.room * chat + flood,
            lookup_timeout_ms=60_000,
            timeout_ms=60_000,
            stall_limit_ms=None,
        )
        quick_s = _EMPTY_STEP * scenario.step_s
        speeds = dict.fromkeys(("copy_s", "arrival_s", "lookup_s"), quick_s / 2)
        scenario = attrs.evolve(scenario, options=options, features={Feature.EVICTIONS}, **speeds)
        super().__init__(scenario, open_world(scenario, model_of(scenario)))
        self._params = None if has_umbp else {"extra_args": {"kv_transfer_params": NO_TRANSFERS}}
        self._open: list[_Turn] = []
        self._waits: dict[str, list[Waited]] = {CHATS: [], FLOOD: []}

    def complete(self) -> None:
        share = self._batches[0].output.total_num_scheduled_tokens / self.options.step_tokens
        self.world.clock.advance(self.scenario.step_s * (_EMPTY_STEP + (1 - _EMPTY_STEP) * share))
        super().complete()

    def step(self) -> bool:
        return self.turn()

    def serve(self) -> dict[str, Waits]:
        """Returns the waits of each class, and closes the engine."""
        try:
            self._play(self._first_turns())
            self.drain()
        except NoProgress as error:
            raise hang_of(self, "in a crowd") from error
        self.close()
        return {kind: Waits.of(waits) for kind, waits in self._waits.items()}

    def _first_turns(self) -> list[tuple[list[int], int]]:
        """Returns each chat's prompt and adapter. By then, the GPU has lost them all."""
        dice, chats = random.Random(self.scenario.seed), []
        for number in range(self._crowd.chats):
            prompt = [number, *dice.choices(range(500), k=CHAT_TOKENS - 1)]
            adapter = dice.randint(0, self.scenario.adapters)
            first = self.add(
                prompt, 1, sampling=self._params, lora_request=adapter_request(adapter)
            )
            self.drain()
            self.connector.scheduler_side.store_deferred()
            self.drain()
            if dice.randrange(100) >= self._crowd.kept_percent:
                hashes = set(first.source.block_hashes)
                for store in self.world.stores:
                    store.evict([key for key in store if key[PREFIX_BYTES:] in hashes])
            chats.append(([*prompt, *range(QUESTION_TOKENS)], adapter))
        self.forget()
        return chats

    def _play(self, chats: list[tuple[list[int], int]]) -> None:
        crowd, clock, step_s = self._crowd, self.world.clock, self.scenario.step_s
        dice, texts = (random.Random(f"{self.scenario.seed} {one}") for one in (CHATS, FLOOD))
        system = texts.choices(range(500), k=crowd.system_tokens)
        pauses = (dice.uniform(0.5, 1.5) * crowd.pause * step_s for _ in chats[crowd.burst :])
        due_s = [*[clock.now()] * (crowd.burst - 1)]
        due_s += itertools.accumulate(pauses, initial=clock.now())
        for _ in range(_STEPS_MAX):
            while chats and due_s[0] <= clock.now():
                self._begin(CHATS, *chats.pop(0))
                del due_s[0]
            kinds = [one.kind for one in self._open]
            if not chats and CHATS not in kinds:
                break
            clients = crowd.flood_clients
            for _ in range(clients - kinds.count(FLOOD) if clients else 1):
                self._begin(FLOOD, [*system, *texts.choices(range(500), k=crowd.flood_tokens)], 0)
            self.turn()
            self._open = [one for one in self._open if self._waits_on(one)]
        else:
            raise NoProgress(f"a chat still waits after {_STEPS_MAX} steps")
        for one in self._open:
            self._end(one)

    def _begin(self, kind: str, prompt: Sequence[int], adapter: int) -> None:
        self._open.append(_Turn(kind, prompt, adapter, Waited(self.world.clock.now(), self.steps)))
        self._try(self._open[-1])

    def _try(self, turn: _Turn) -> None:
        turn.tried_s, turn.tries = self.world.clock.now(), turn.tries + 1
        turn.request = self.add(
            turn.prompt,
            self._crowd.answer_tokens if turn.kind == CHATS else 1,
            sampling=self._params,
            priority=int(turn.kind == FLOOD and self._crowd.is_flood_less_urgent),
            lora_request=adapter_request(turn.adapter),
        )

    def _waits_on(self, turn: _Turn) -> bool:
        """Records a wait that has ended, and lets an impatient client try again."""
        patience = (self._crowd.patience if turn.kind == CHATS else None) or math.inf
        is_late = self.world.clock.now() > turn.tried_s + patience * self.scenario.step_s
        if is_late and not turn.request.received:
            self.abort(turn.request.request_id)
            if turn.tries < _TRIES:
                self._try(turn)
        if is_over := turn.request.received or turn.request.aborted:
            self._end(turn)
        return not is_over

    def _end(self, turn: _Turn) -> None:
        seconds, steps = self.world.clock.now() - turn.began.seconds, self.steps - turn.began.steps
        self._waits[turn.kind].append(Waited(seconds, steps))
