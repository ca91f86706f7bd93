# SPDX-License-Identifier: Apache-2.0
"""Starts vLLM's scheduler and a connector's worker for a family of models."""

from contextlib import ExitStack
from typing import Any, Final, Protocol

from benchmarks.control_plane.engine import PlaneEngine, Shape
from benchmarks.hits.clock.cases import Contender
from benchmarks.hits.clock.jobs import Blocks
from benchmarks.hits.connectors import Counted
from umbp.sim.cache_groups import Layer


class Model(Protocol):
    """The KV cache of an engine. ``block_bytes`` is what a block takes in the simulated pools."""

    blocks: Blocks
    block_count: int
    block_bytes: int

    def start(self, connector: Counted, contender: Contender, stack: ExitStack) -> Any:
        """Returns vLLM's scheduler. ``stack`` closes it."""


class Dense:
    """One group of full attention. It needs no plan, so it starts soon and with every vLLM."""

    _LAYERS: Final = 1

    def __init__(self, gpu_tokens: int, block_tokens: int, context_tokens: int) -> None:
        self.blocks = Blocks(block_tokens, block_tokens, True, context_tokens)
        self.block_count = gpu_tokens // block_tokens
        self.block_bytes = self._LAYERS * Layer(block_tokens).page_bytes

    def start(self, connector: Counted, contender: Contender, stack: ExitStack) -> Any:
        """See ``Model``."""
        shape = Shape(
            layers=self._LAYERS,
            blocks=self.block_count + 1,
            requests=min(contender.seqs, contender.step),
            step_tokens=contender.step,
            model_tokens=self.blocks.context_tokens + self.blocks.tokens,
            block_tokens=self.blocks.tokens,
            scheduling=contender.scheduling,
        )
        engine = PlaneEngine(connector, shape, timed_hooks=())
        stack.callback(engine.close)
        return engine.scheduler
