# SPDX-License-Identifier: Apache-2.0
"""A real engine in a process of its own, whose disk reads at a given rate."""

import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import attrs

BLOCK_TOKENS: Final = 32
PLACES: Final = 4


class Throttle:
    """Makes all reads of this process share one rate, as those of a network volume do."""

    def __init__(self) -> None:
        self.bytes_per_s = float("inf")
        self._read: Callable[..., int] = os.preadv
        self._lock = threading.Lock()
        self._free_s = 0.0
        os.preadv = self._preadv

    def _preadv(self, *arguments: Any) -> int:
        begun_s = time.monotonic()
        size = self._read(*arguments)
        with self._lock:
            end_s = self._free_s = max(self._free_s, begun_s) + size / self.bytes_per_s
        time.sleep(max(0.0, end_s - time.monotonic()))
        return size


@attrs.frozen
class Served:
    """What one call has taken, and the answers of its prompts."""

    first_tokens_s: list[float]
    total_s: float
    cached_tokens: int
    answers: list[list[int]]


class ThrottledEngine:
    """Without ``options``, the engine has no connector."""

    def __init__(self, model: str, tokens: int, options: Mapping[str, Any] | None) -> None:
        os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
        os.environ.setdefault("VLLM_LOGGING_LEVEL", "ERROR")
        os.environ.setdefault("VLLM_CPU_KVCACHE_SPACE", "1")
        os.environ.setdefault("OMP_NUM_THREADS", "1")  # Leaves a core to the disk's threads.
        os.environ["VLLM_NO_USAGE_STATS"] = "1"
        self.throttle = Throttle()
        from vllm import EngineArgs, LLMEngine
        from vllm.config import KVTransferConfig

        transfer = options and KVTransferConfig(
            kv_connector="UMBPConnector", kv_role="kv_both", kv_connector_extra_config=options
        )
        self._engine: Any = LLMEngine.from_engine_args(
            EngineArgs(
                model=model,
                dtype="float32",  # Rounding then decides no token.
                block_size=BLOCK_TOKENS,
                max_model_len=2 * tokens,
                max_num_batched_tokens=tokens,
                max_num_seqs=PLACES,
                num_gpu_blocks_override=4 * PLACES * tokens // BLOCK_TOKENS,
                gpu_memory_utilization=0.1,
                enforce_eager=True,
                enable_prefix_caching=True,
                skip_tokenizer_init=True,
                kv_transfer_config=transfer,
            )
        )
        self._count = 0

    def serve(self, prompts: Sequence[list[int]], answer_tokens: int) -> Served:
        """Sends prompts at once to an engine with an empty prefix cache."""
        from vllm import SamplingParams

        engine = self._engine
        engine.reset_prefix_cache()
        self._run([[1, 2]], SamplingParams(max_tokens=1, detokenize=False))  # Checks the weights.
        sampling = SamplingParams(
            temperature=0.0, max_tokens=answer_tokens, ignore_eos=True, detokenize=False
        )
        served = self._run(prompts, sampling)
        while engine.engine_core.engine_core.scheduler.has_requests():
            engine.step()
            time.sleep(0.001)
        return served

    def _run(self, prompts: Sequence[list[int]], sampling: Any) -> Served:
        names = [str(self._count + at) for at in range(len(prompts))]
        self._count += len(prompts)
        first_s: dict[str, float] = {}
        last: dict[str, Any] = {}
        begun_s = time.perf_counter()
        for name, prompt in zip(names, prompts, strict=True):
            self._engine.add_request(name, {"prompt_token_ids": prompt}, sampling)
        while self._engine.has_unfinished_requests():
            for output in self._engine.step():
                first_s.setdefault(output.request_id, time.perf_counter() - begun_s)
                last[output.request_id] = output
        return Served(
            [first_s[name] for name in names],
            time.perf_counter() - begun_s,
            sum(last[name].num_cached_tokens for name in names),
            [list(last[name].outputs[0].token_ids) for name in names],
        )


_engines: list[ThrottledEngine] = []


def start(model: str, tokens: int, options: Mapping[str, Any] | None) -> None:
    _engines.append(ThrottledEngine(model, tokens, options))


def set_rate(bytes_per_s: float) -> None:
    _engines[0].throttle.bytes_per_s = bytes_per_s


def serve(prompts: Sequence[list[int]], answer_tokens: int) -> Served:
    return _engines[0].serve(prompts, answer_tokens)
