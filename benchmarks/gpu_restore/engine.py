# SPDX-License-Identifier: Apache-2.0
"""Runs vLLM's engine in a child process, and makes one measurement at a time."""

import os
import random
import time
from collections.abc import Sequence
from typing import Any, Final

from benchmarks.common.engines import Connector, EngineShape

VOCABULARY: Final = 120_000
BLOCK_TOKENS: Final = 16
LEFT_TOKENS: Final = BLOCK_TOKENS // 2
"""Tokens after the last whole block, so that every engine computes the same tokens after a hit.

If a prompt ended with a block, some connectors would restore even its last token. vLLM would then
run a captured decode step, while an engine with a prefix-cache hit computes a whole block."""
SETTLE_S: Final = 60.0
QUIET_STEPS: Final = 5


def prompt_of(tokens: int, seed: int, vocabulary: int = VOCABULARY) -> list[int]:
    """Returns a prompt. Prompts of different seeds share no prefix."""
    source = random.Random(seed)
    return [source.randrange(10, vocabulary) for _ in range(tokens)]


class MeasuredEngine:
    """vLLM's engine in this process, with methods that time it.

    Args:
        shape: The configuration that all engines share.
        prompt_tokens: Approximate length of each long prompt.
        connector: The connector of this engine.
    """

    def __init__(self, shape: EngineShape, prompt_tokens: int, connector: Connector) -> None:
        os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
        from vllm import LLM

        self._prompt_tokens = prompt_tokens
        self._llm = LLM(**shape.arguments(connector))
        self._vocabulary = self._llm.llm_engine.model_config.get_vocab_size()
        self._core = self._llm.llm_engine.engine_core.engine_core
        self._next_id = 0

    def release(self) -> str:
        """Returns vLLM's version."""
        import vllm

        return str(vllm.__version__)

    def prompt(self, seed: int) -> list[int]:
        """Makes a long prompt from a seed."""
        return prompt_of(self._prompt_tokens + LEFT_TOKENS, seed, self._vocabulary)

    def answer(self, seed: int) -> tuple[float, int]:
        """Returns the time to first token, and how many prompt tokens were cached."""
        prompt = self.prompt(seed)
        begun_s = time.perf_counter()
        cached = self._run(prompt)
        return time.perf_counter() - begun_s, cached

    def settle(self) -> None:
        """Runs steps until the connector has stored everything."""
        until_s = time.monotonic() + SETTLE_S
        while self._core.scheduler.has_requests():
            if time.monotonic() > until_s:
                raise RuntimeError("the engine does not come to rest")
            self._core.step_fn()
        # Some connectors notice the end of a store only in a later step.
        for index in range(QUIET_STEPS):
            self._run(prompt_of(20, -1 - index, self._vocabulary))
            time.sleep(0.01)

    def lose_prefix_cache(self) -> None:
        """Empties the engine's own prefix cache."""
        until_s = time.monotonic() + SETTLE_S
        while not self._llm.reset_prefix_cache():
            if time.monotonic() > until_s:
                raise RuntimeError("the prefix cache cannot be emptied: blocks stay in use")
            self.settle()

    def round(self, seed: int) -> dict[str, Any]:
        """Times a prompt without cached KV, with the prefix cache, and with restored KV."""
        cold_s, cold_cached = self.answer(seed)
        self.settle()
        hit_s, hit_cached = self.answer(seed)
        self.settle()
        self.lose_prefix_cache()
        restored_s, restored_cached = self.answer(seed)
        self.settle()
        self.lose_prefix_cache()
        return {
            "cold_s": cold_s,
            "cold_cached": cold_cached,
            "hit_s": hit_s,
            "hit_cached": hit_cached,
            "restored_s": restored_s,
            "restored_cached": restored_cached,
        }

    def gaps(self, seeds: Sequence[int], running: int, output_tokens: int) -> list[float]:
        """Returns the times between tokens of running requests while other prompts arrive.

        Args:
            seeds: Seeds of the other prompts, which arrive at even intervals.
            running: How many requests decode meanwhile.
            output_tokens: Tokens that each running request decodes.
        """
        from vllm import SamplingParams

        engine = self._llm.llm_engine
        sampling = SamplingParams(
            temperature=0, max_tokens=output_tokens, detokenize=False, ignore_eos=True
        )
        once = SamplingParams(temperature=0, max_tokens=1, detokenize=False, ignore_eos=True)
        own = set()
        for index in range(running):
            own.add(self._add(prompt_of(128, 10_000 + index, self._vocabulary), sampling))
        prompts = [self.prompt(seed) for seed in seeds]
        arrivals = {
            (index + 1) * output_tokens // (len(prompts) + 1): prompt
            for index, prompt in enumerate(prompts)
        }
        gaps: list[float] = []
        last_s: dict[str, float] = {}
        decoded = 0
        while engine.has_unfinished_requests():
            outputs = [one for one in engine.step() if one.request_id in own]
            now_s = time.perf_counter()
            for output in outputs:
                if output.request_id in last_s:
                    gaps.append(now_s - last_s[output.request_id])
                last_s[output.request_id] = now_s
            if outputs:
                decoded += 1
                if decoded in arrivals:
                    self._add(arrivals.pop(decoded), once)
        self.settle()
        return gaps

    def prepare(self, seeds: Sequence[int]) -> None:
        """Computes prompts, and waits until the connector has stored their KV."""
        for seed in seeds:
            self.answer(seed)
            self.settle()

    def close(self) -> None:
        """Ends the engine."""
        self._llm.llm_engine.engine_core.shutdown()

    def _add(self, prompt: list[int], sampling: Any) -> str:
        self._next_id += 1
        name = f"measured-{self._next_id}"
        self._llm.llm_engine.add_request(name, {"prompt_token_ids": prompt}, sampling)
        return name

    def _run(self, prompt: list[int]) -> int:
        from vllm import SamplingParams

        sampling = SamplingParams(temperature=0, max_tokens=1, detokenize=False, ignore_eos=True)
        (output,) = self._llm.generate([{"prompt_token_ids": prompt}], sampling, use_tqdm=False)
        return int(output.num_cached_tokens or 0)
