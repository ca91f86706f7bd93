# SPDX-License-Identifier: Apache-2.0
"""Says which prompts the manual promises to keep, and which no cache can have."""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Final

import attrs

from soak.engines.models import Model

OPENING: Final = 16
"""Prompts that differ in so many first tokens share no KV."""


@attrs.frozen
class Variant:
    """What computes KV: the seed of the weights, and the name of an adapter's files."""

    weights: int
    adapter: str | None = None


Family = tuple[Variant, tuple[int, ...]]


@attrs.frozen
class Prompt:
    tokens: tuple[int, ...]
    variant: Variant

    @property
    def family(self) -> Family:
        """Equal for all prompts that may share KV."""
        return self.variant, self.tokens[:OPENING]


def full_hit(prompt: Prompt, model: Model) -> int:
    """Returns how far an unlimited cache of vLLM has a prompt that it has answered."""
    count = len(prompt.tokens)
    if model.has_state and not count % model.unit:
        return 0  # The state is at the last token, which vLLM must compute.
    return (count - 1) // model.unit * model.unit


@attrs.define
class Site:
    """What outlasts an engine. Dictionaries stand for sets, so that a seed fixes their order.

    Attributes:
        on_disk: The prompts that the disk must have.
        sent: The families that any cache may have.
        damaged: The families whose KV on disk may be damaged.
    """

    on_disk: dict[Prompt, None] = attrs.field(factory=dict)
    sent: set[Family] = attrs.field(factory=set)
    damaged: set[Family] = attrs.field(factory=set)

    def forget(self, weights: int) -> None:
        self.on_disk = {one: None for one in self.on_disk if one.variant.weights != weights}

    def reset(self, weights: int) -> None:
        """Notes a reset that reaches every cache with KV of these weights."""
        self.forget(weights)
        self.sent = {one for one in self.sent if one[0].weights != weights}

    def damage(self) -> None:
        self.on_disk.clear()
        self.damaged |= self.sent


class Promises:
    """What one engine must have.

    Attributes:
        has_disk: Whether the engine uses the disk now.
        unsettled: The finished prompts whose stores may still be under way.
    """

    def __init__(self, site: Site, model: Model, *, has_disk: bool) -> None:
        self._site, self._model, self.has_disk = site, model, has_disk
        self.unsettled: list[Prompt] = []
        self._stored: dict[Prompt, None] = {}
        self._own: set[Family] = set()
        self._seen: set[Family] = set()
        self._off_disk: set[Family] = set()

    def send(self, prompts: Iterable[Prompt]) -> set[Family]:
        """Notes prompts before the engine gets them. Returns the families that no cache has."""
        families = {one.family for one in prompts}
        new = families - self._site.sent
        self._own |= new
        self._seen |= families
        self._site.sent |= families
        if not self.has_disk:
            self._off_disk |= families
        return new

    def settle(self) -> None:
        """Notes that all stores have ended."""
        intact = (one for one in self.unsettled if one.family not in self._site.damaged)
        self._stored.update((one, None) for one in intact if full_hit(one, self._model))
        self.unsettled.clear()

    def in_memory(self) -> list[Prompt]:
        """Returns the prompts that must hit at once, whatever the disk does."""
        return [one for one in self._stored if one.family in self._own]

    def on_disk(self) -> list[Prompt]:
        """Returns the prompts that must hit soon. A part of their KV may be only on the disk."""
        if not self.has_disk:
            return []
        begun_earlier = {one: None for one in self._stored if one.family not in self._own}
        return list(self._site.on_disk | begun_earlier)

    def least_hit(self, prompt: Prompt) -> int:
        """Returns how far a prompt must hit at once, also if it continues an earlier one."""
        return max((full_hit(one, self._model) for one in self._beginnings(prompt)), default=0)

    def _beginnings(self, prompt: Prompt) -> Iterator[Prompt]:
        for one in self.in_memory():
            if one.variant == prompt.variant and one.tokens == prompt.tokens[: len(one.tokens)]:
                yield one

    def lose_disk(self) -> None:
        """Notes that the disk is away. What it has not written yet may never reach it."""
        self.has_disk = False
        self._off_disk |= self._seen

    def forget(self, variant: Variant | None = None) -> None:
        """Gives up what the engine has stored, or only that of one variant."""
        self.unsettled = [one for one in self.unsettled if variant not in (None, one.variant)]
        self._stored = {one: None for one in self._stored if variant not in (None, one.variant)}

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Promises no hit for a while, and none later of the prompts that come meanwhile."""
        stored, self._stored = self._stored, {}
        yield
        self._stored = stored
        self.unsettled.clear()

    def give_up(self) -> None:
        """Promises nothing more of the families so far, because a shared pool may lack a part."""
        self.forget()
        self._own.clear()

    def reset(self, weights: int, *, misses_disk: bool = False) -> None:
        """Notes a reset of the connector in the only engine. It may free all of the disk."""
        self.forget()
        self._site.on_disk.clear()
        if not misses_disk:
            self._site.reset(weights)

    def change_weights(self) -> None:
        """Notes new weights in the running engine, which shares no KV from now on."""
        self.lose_disk()
        self.forget()
        self._site.on_disk.clear()

    def shut_down(self) -> None:
        """Notes an orderly end, which writes to disk what is left."""
        self.settle()
        if self.has_disk:
            written = (one for one in self._stored if one.family not in self._off_disk)
            self._site.on_disk.update(dict.fromkeys(written))
