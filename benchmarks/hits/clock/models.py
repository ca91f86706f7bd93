# SPDX-License-Identifier: Apache-2.0
"""Starts vLLM's scheduler and a connector's worker for a family of models."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Protocol

from benchmarks.control_plane.engine import PlaneEngine, Shape
from benchmarks.hits.clock.cases import Contender
from benchmarks.hits.clock.jobs import Blocks
from benchmarks.hits.connectors import Counted
from benchmarks.hits.engine import PlannedEngine
from benchmarks.hits.families import FAMILIES, Config, Family, Scale, plan
from lab.builder import block_sizes
from lab.cache_groups import Layer

ROOM_TOKENS: Final = 2048
"""vLLM's ``max_model_len`` is this much longer than the longest context."""

_CONTEXTS: Final = 10
"""The GPU's KV cache has the room that its tokens take as this many contexts at rest."""

_QWEN, _KIMI = (FAMILIES[name].config for name in ("qwen3.5", "kimi-linear"))
_NARROW: Final[dict[str, Config]] = {
    "llama": {"num_hidden_layers": 1, "num_key_value_heads": 1, "head_dim": 32},
    "qwen3.5": {
        "num_key_value_heads": 1,
        "head_dim": 64,
        "linear_num_key_heads": 1,
        "linear_num_value_heads": 2,
        "rope_parameters": _QWEN["rope_parameters"] | {"mrope_section": [3, 3, 2]},
    },
    "kimi-linear": {
        "kv_lora_rank": 8,
        "linear_attn_config": _KIMI["linear_attn_config"] | {"num_heads": 4},
    },
    "gemma3": {"num_key_value_heads": 1, "head_dim": 32},
}
"""Each makes all pages smaller by one factor, because the server of ``shared`` takes memory."""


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


class Planned:
    """The cache groups that vLLM plans for a family. A process can plan only one.

    ``arguments`` are further ones of vLLM. Its GPU holds ``gpu_tokens`` in this many ``contexts``.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        name: str,
        folder: Path,
        gpu_tokens: int,
        block_tokens: int,
        context_tokens: int,
        *,
        contexts: int = _CONTEXTS,
        arguments: Config | None = None,
    ) -> None:
        longest = context_tokens + ROOM_TOKENS
        config = {**FAMILIES[name].config, **_NARROW[name], "max_position_embeddings": longest}
        fixed = {"async_scheduling": False, "block_size": block_tokens}
        family = Family(config, {**(arguments or {}), **fixed})
        scale = Scale(longest, gpu_tokens // contexts, contexts)
        self._plan = made = plan(family, folder, is_narrow=False, drafts=False, scale=scale)
        tokens, unit = block_sizes(made.vllm_config, made.scheduler_cache)
        # vLLM makes the blocks of a model with recurrent state as large as a state.
        self.blocks = Blocks(tokens, unit, tokens == block_tokens, context_tokens)
        self.block_count = made.scheduler_cache.num_blocks - 1
        self.block_bytes = made.block_bytes

    def start(self, connector: Counted, contender: Contender, stack: ExitStack) -> Any:
        """See ``Model``."""
        flags = {"max_num_seqs": contender.seqs, "max_num_batched_tokens": contender.step}
        engine = PlannedEngine(self._plan, connector, **flags | dict(contender.scheduling))
        stack.callback(engine.close)
        return engine.scheduler
