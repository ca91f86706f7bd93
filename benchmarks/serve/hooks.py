# SPDX-License-Identifier: Apache-2.0
"""Profiles the processor time that umbp's hooks take between a request and its first token.

python -m benchmarks.serve.hooks [--checkout FOLDER] [--tokens 8192] [--rounds 40]

A tiny model runs on a CPU, with scheduler and worker on one thread. Other load on the machine
disturbs these times far less than those of ``benchmarks/serve``.
"""

import argparse
import functools
import inspect
import os
import random
import statistics
import sys
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from benchmarks.common.measure import REPOSITORY
from benchmarks.serve.cases import LEFT_TOKENS
from benchmarks.serve.models import PLAIN, models

_BLOCK_TOKENS: Final = 32
_ANSWER_TOKENS: Final = 4
_SHOWN_US: Final = 20
_ENVIRONMENT: Final = {
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
}

Profile = Mapping[str, float]
"""Microseconds, by hook."""


class _Engine:
    """An engine with backend ``memory``, whose connector counts the time in each hook."""

    def __init__(self, max_tokens: int) -> None:
        from vllm import LLM
        from vllm.config import KVTransferConfig
        from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

        from umbp.connector.connector import UMBPConnector

        self._took_us: defaultdict[str, float] = defaultdict(float)
        for name, hook in list(vars(UMBPConnector).items()):
            if inspect.isfunction(hook) and hasattr(KVConnectorBase_V1, name):
                setattr(UMBPConnector, name, self._timed(hook))
        model = models("cpu", small=True)[PLAIN]
        self._engine = LLM(
            str(model.write()),
            load_format="dummy",  # Only times count; no answer is compared.
            skip_tokenizer_init=True,
            enforce_eager=True,
            block_size=_BLOCK_TOKENS,
            max_model_len=max_tokens,
            distributed_executor_backend="uni",
            gpu_memory_utilization=0.05,
            kv_transfer_config=KVTransferConfig(
                kv_connector="UMBPConnector",
                kv_role="kv_both",
                kv_connector_extra_config={
                    "total_capacity_bytes": 16 * max_tokens * model.token_bytes
                },
            ),
        ).llm_engine

    def _timed(self, hook: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(hook)
        def timed(*arguments: object, **named: object) -> object:
            begin_s = time.thread_time()
            result = hook(*arguments, **named)
            self._took_us[hook.__name__] += 1e6 * (time.thread_time() - begin_s)
            return result

        return timed

    def ask(self, prompt: Sequence[int]) -> tuple[int, Profile]:
        """Returns how many tokens were cached, and the profile up to the first token."""
        from vllm import SamplingParams

        engine, first = self._engine, None
        how = SamplingParams(max_tokens=_ANSWER_TOKENS, ignore_eos=True, detokenize=False)
        self._took_us.clear()
        engine.add_request(uuid.uuid4().hex, {"prompt_token_ids": list(prompt)}, how)
        # As under ``vllm serve``, steps go on until the last store has ended.
        while engine.engine_core.engine_core.scheduler.has_requests():
            if (outputs := engine.step()) and first is None:
                first = outputs[0].num_cached_tokens, dict(self._took_us)
        assert first is not None
        return first

    def forget(self) -> None:
        """Empties vLLM's own prefix cache."""
        if not self._engine.reset_prefix_cache():
            raise RuntimeError("vLLM's prefix cache cannot be emptied")


def measure(tokens: int, rounds: int) -> dict[str, list[Profile]]:
    """Asks for one prompt again and again, with a hit in vLLM's cache and with a restore."""
    engine = _Engine(tokens + _BLOCK_TOKENS)
    prompt = random.Random(0).choices(range(10, 1000), k=tokens + LEFT_TOKENS)
    engine.ask(prompt)
    profiles = defaultdict(list)
    for case in ["hit", "restored"] * rounds:
        if case == "restored":
            engine.forget()
        cached, profile = engine.ask(prompt)
        if cached != tokens:
            raise RuntimeError(f"{case}: {cached} tokens were cached, expected {tokens}")
        profiles[case].append(profile)
    return profiles


def main() -> None:
    """Prints the medians."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--checkout", type=Path, default=REPOSITORY, help="whose umbp to measure")
    parser.add_argument("--tokens", type=int, default=8192, help="of the prompt")
    parser.add_argument("--rounds", type=int, default=40)
    given = parser.parse_args()
    if not (given.checkout / "umbp/__init__.py").is_file():
        parser.error(f"--checkout {given.checkout} has no package umbp; name a checkout's root")
    if given.tokens <= 0 or given.tokens % _BLOCK_TOKENS:
        parser.error(f"--tokens is {given.tokens}; give a multiple of {_BLOCK_TOKENS}")
    if given.rounds <= 0:
        parser.error(f"--rounds is {given.rounds}; give at least 1")
    os.environ.update(_ENVIRONMENT)
    sys.path.insert(0, str(given.checkout.resolve()))
    for case, profiles in measure(given.tokens, given.rounds).items():
        print(f"{case}: {statistics.median(sum(one.values()) for one in profiles):,.0f} µs")
        for hook in profiles[0]:
            took_us = statistics.median(one.get(hook, 0) for one in profiles)
            if took_us >= _SHOWN_US:
                print(f"  {hook:32}{took_us:6,.0f}")


if __name__ == "__main__":
    main()
