# SPDX-License-Identifier: Apache-2.0
"""Runs vLLM's asynchronous engine, as a server does, and simulates the users who talk to it."""

import asyncio
import contextlib
import gc
import time
from collections.abc import Sequence
from typing import Any, Final

import attrs
import vllm
from vllm import SamplingParams
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.sampling_params import RequestOutputKind
from vllm.v1.engine.async_llm import AsyncLLM
from vllm.v1.metrics.loggers import StatLoggerBase

from benchmarks.common.engines import Connector, EngineShape
from benchmarks.conversations.load import Load, Turn, conversations
from benchmarks.gpu_restore.engine import QUIET_STEPS, SETTLE_S

UTILISATION_INTERVAL_S: Final = 0.1
WARM_UP_TOKENS: Final = 3000


class CacheTotals(StatLoggerBase):  # type: ignore[misc]
    """Counts restored tokens and preemptions, as vLLM reports them."""

    def __init__(self, *_: Any) -> None:
        self.restored_tokens = 0
        self.preemptions = 0

    def record(self, scheduler_stats: Any, iteration_stats: Any, *_: Any, **__: Any) -> None:
        """Adds the numbers that vLLM reports for one step."""
        restored = getattr(scheduler_stats, "connector_prefix_cache_stats", None)
        if restored is not None:
            self.restored_tokens += restored.hits
        for stats in (scheduler_stats, iteration_stats):
            # Only one of them has this number. Which one depends on vLLM's release.
            self.preemptions += getattr(stats, "num_preempted_reqs", 0)

    def log_engine_initialized(self) -> None:
        """Implements ``StatLoggerBase``."""


@attrs.define
class Samples:
    """The measurements of one round. ``first_s[turn]`` has the times to the first token."""

    first_s: list[list[float]]
    gaps_s: list[float] = attrs.field(factory=list)
    prompt_tokens: int = 0
    cached_tokens: int = 0


class ChatEngine:
    """An engine that answers conversations. vLLM runs it in another process.

    Args:
        shape: The configuration that all engines share.
        connector: The connector of this engine.
    """

    def __init__(self, shape: EngineShape, connector: Connector) -> None:
        self._loop = asyncio.new_event_loop()
        self._totals = CacheTotals()
        self._gpu = _gpu(shape.device)
        self._next_id = 0
        arguments = AsyncEngineArgs(**shape.arguments(connector), disable_log_stats=True)
        self._engine = AsyncLLM.from_engine_args(arguments, stat_loggers=[lambda *_: self._totals])
        self._vocabulary = self._engine.model_config.get_vocab_size()
        self._loop.run_until_complete(self._warm_up(min(shape.max_tokens // 2, WARM_UP_TOKENS)))
        # A full collection of vLLM's modules would stop all simulated users.
        gc.freeze()

    def release(self) -> str:
        """Returns vLLM's version."""
        return str(vllm.__version__)

    def round(self, load: Load, seed: str) -> dict[str, Any]:
        """Makes conversations from a seed, runs them, and returns the measurements."""
        return self._loop.run_until_complete(self._round(load, seed))

    def restore(self, load: Load, seed: str) -> dict[str, Any]:
        """Times one prompt without cached KV, with the prefix cache, and with restored KV."""
        (turns,) = conversations(load, seed, self._vocabulary)
        taken: dict[str, Any] = {}
        for stage in ("cold", "hit", "restored"):
            self._loop.run_until_complete(self._settle() if stage == "hit" else self._forget())
            samples = Samples([[]])
            self._loop.run_until_complete(self._talk(turns, samples))
            taken |= {f"{stage}_s": samples.first_s[0][0], f"{stage}_cached": samples.cached_tokens}
        return taken

    def close(self) -> None:
        """Ends the engine."""
        self._engine.shutdown()

    async def _warm_up(self, tokens: int) -> None:
        """Stores and restores a few prompts, because the first use compiles and allocates."""
        load = Load(
            conversations=4,
            turns=2,
            system_tokens=0,
            first_tokens=(tokens // 2, tokens),
            answer_tokens=(15, 25),
            pause_s=0.05,
        )
        for _ in range(2):
            await self._round(load, "warm-up")
            await self._forget()

    async def _settle(self) -> None:
        """Runs a few steps, because some connectors notice the end of a store only in a step."""
        await self._talk([Turn([10], 1, 0.01)] * QUIET_STEPS, Samples([[]] * QUIET_STEPS))
        await asyncio.sleep(0.02)

    async def _forget(self) -> None:
        """Empties vLLM's own prefix cache."""
        give_up_s = time.monotonic() + SETTLE_S
        while time.monotonic() < give_up_s:
            await self._settle()
            if await self._engine.reset_prefix_cache():
                return
        raise RuntimeError("the prefix cache cannot be emptied: blocks stay in use")

    async def _round(self, load: Load, seed: str) -> dict[str, Any]:
        everybody = conversations(load, seed, self._vocabulary)
        samples = Samples([[] for _ in range(load.turns)])
        restored_before = self._totals.restored_tokens
        preempted_before = self._totals.preemptions
        utilisation: list[float] = []
        watch = asyncio.ensure_future(self._watch(utilisation))
        begun_s = time.perf_counter()
        try:
            await asyncio.gather(*(self._talk(turns, samples) for turns in everybody))
        finally:
            watch.cancel()
        total_s = time.perf_counter() - begun_s
        busy = sum(utilisation) / len(utilisation) if utilisation else None
        return {
            "total_s": total_s,
            "gpu_idle_s": None if busy is None else total_s * (1 - busy),
            "restored_tokens": self._totals.restored_tokens - restored_before,
            "preemptions": self._totals.preemptions - preempted_before,
            **attrs.asdict(samples),
        }

    async def _talk(self, turns: Sequence[Turn], samples: Samples) -> None:
        """Runs one conversation. Each prompt contains all earlier questions and answers."""
        so_far: list[int] = []
        for index, turn in enumerate(turns):
            await asyncio.sleep(turn.pause_s)
            so_far += turn.question
            self._next_id += 1
            sampling = SamplingParams(
                temperature=0,
                max_tokens=turn.answer_tokens,
                ignore_eos=True,
                detokenize=False,
                output_kind=RequestOutputKind.DELTA,
            )
            asked_s = last_s = time.perf_counter()
            answer: list[int] = []
            cached = 0
            async for output in self._engine.generate(
                {"prompt_token_ids": list(so_far)}, sampling, f"turn-{self._next_id}"
            ):
                now_s = time.perf_counter()
                tokens = output.outputs[0].token_ids
                if not tokens:
                    continue
                if not answer:
                    samples.first_s[index].append(now_s - asked_s)
                else:
                    samples.gaps_s.append(now_s - last_s)
                # Further tokens in the same output came at once.
                samples.gaps_s += [0.0] * (len(tokens) - 1)
                last_s = now_s
                answer += tokens
                cached = output.num_cached_tokens or cached
            samples.prompt_tokens += len(so_far)
            samples.cached_tokens += cached
            so_far += answer

    async def _watch(self, utilisation: list[float]) -> None:
        """Appends the GPU's utilization to a list at regular intervals."""
        while self._gpu is not None:
            await asyncio.sleep(UTILISATION_INTERVAL_S)
            utilisation.append(self._gpu())


def _gpu(device: str) -> Any:
    """Returns a function that reads the GPU's utilization. Returns None if NVML cannot read it."""
    if device != "cuda":
        return None
    from vllm.platforms import current_platform
    from vllm.utils.import_utils import import_pynvml

    nvml = import_pynvml()
    with contextlib.suppress(nvml.NVMLError):
        nvml.nvmlInit()
        index = current_platform.visible_device_id_to_physical_device_id(0)
        handle = nvml.nvmlDeviceGetHandleByIndex(index)
        nvml.nvmlDeviceGetUtilizationRates(handle)
        return lambda: nvml.nvmlDeviceGetUtilizationRates(handle).gpu / 100
    return None
