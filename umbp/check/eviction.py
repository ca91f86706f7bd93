# SPDX-License-Identifier: Apache-2.0
"""Pushes prompts out of the GPU's cache with other prompts, which also overwrite their KV."""

import math
from typing import Final

import attrs

from umbp.check.prompts import PromptWriter
from umbp.check.sender import Sender
from umbp.check.server import Server

_FILLERS_AT_ONCE: Final = 4
_COPIED_TOKENS: Final = 1024
_PROBES: Final = (0.1, 0.2, 0.3, 0.45, 0.6, 0.8, 1.0, 1.1, 1.3, 1.6, 2.0, 3.0, 5.0, 8.0)
"""After how many times the size of the GPU's cache an eviction looks whether it is done. With
recurrent state or sliding windows, the size that vLLM reports holds only for long prompts."""


@attrs.define
class Evictor:
    """Evicts on one engine. ``probe_tokens`` is the shortest length that hits.

    Attributes:
        keeps_pool: Whether to fill the cache in a slower way, which a small pool survives.
    """

    _sender: Sender
    _server: Server
    _writer: PromptWriter
    _probe_tokens: int
    _filler_tokens: int
    keeps_pool: bool = False

    async def evict(self, least: float) -> None:
        """Fills the GPU's cache until it has lost all earlier prompts, and at least ``least``
        times. More than is needed could push them out of the pool, too.

        vLLM evicts the oldest blocks first. So it is done when a younger prompt no longer hits.
        """
        shares = [share for share in _PROBES if share >= least]
        probes = [self._writer.filler(self._probe_tokens) for _ in shares]
        await self._sender.send("evicting", probes, 1, _FILLERS_AT_ONCE)
        sent, fill = 0, self._fill_with_copies if self.keeps_pool else self._fill_with_prompts
        for share, probe in zip(shares, probes, strict=True):
            what = f"evicting, up to {share:.0%} of the GPU's cache"
            if (missing := math.ceil(share * self._server.cache_tokens) - sent) > 0:
                sent += await fill(what, missing)
            _, counts = await self._sender.send(what, [probe], 1)
            # If the hits may be those of other clients, only the size of the cache is known.
            if not counts.hit or (counts.of_others and share > 1):
                return

    async def _fill_with_prompts(self, what: str, tokens: int) -> int:
        length = self._filler_tokens
        fillers = [self._writer.filler(length) for _ in range(math.ceil(tokens / length))]
        await self._sender.send(what, fillers, 1, _FILLERS_AT_ONCE)
        return length * len(fillers)

    async def _fill_with_copies(self, what: str, tokens: int) -> int:
        """Fills the GPU's cache, but not the pool. This takes a sequence for each block.

        A prompt's last token never hits. So vLLM computes a prompt of one block into a new block
        each time, while a pool keeps one copy.
        """
        block = self._writer.filler(self._server.block_tokens)[:-1]
        copies = math.ceil(_COPIED_TOKENS / len(block))
        requests = math.ceil(tokens / copies / len(block))
        await self._sender.send(what, [block] * requests, 1, _FILLERS_AT_ONCE, copies)
        return requests * copies * len(block)
