# SPDX-License-Identifier: Apache-2.0
"""A program that uses vLLM's class ``LLM``, with the engine in its own process."""

import inspect
import itertools
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs

from soak.engines import ctrl_c
from soak.engines.interface import LIKELIEST, Request, Sample
from soak.engines.processes import START_S, Process
from umbp.check.client import ModelAnswer


@attrs.frozen
class InProcess:
    """The ``Engine`` that makes its calls in such a program."""

    process: Process

    def start(self, arguments: dict[str, Any]) -> None:
        self.process.call(_start, arguments, limit_s=START_S)

    def ask(self, requests: Sequence[Request]) -> list[ModelAnswer | None]:
        return self.process.call(_ask, requests)

    def score(self, request: Request, tokens: Sequence[int]) -> ModelAnswer:
        """Returns the log-probabilities that the engine would have had for this answer."""
        return self.process.call(_score, request, tokens, limit_s=START_S)

    def interrupt(self, rehearsal: list[Request], requests: list[Request], at: float) -> str | None:
        """See ``ctrl_c.interrupt``."""
        return self.process.call(_interrupt, rehearsal, requests, at)

    def metrics(self) -> list[Sample]:
        return self.process.call(_metrics)

    def reset(self, *, connector: bool) -> bool:
        return self.process.call(_reset, connector)

    def load_adapter(self, name: str, folder: Path) -> None:
        self.process.call(_load_adapter, name, folder)

    def unload_adapter(self, name: str) -> None:
        self.process.call(_unload_adapter, name)

    def reload_weights(self, folder: Path) -> None:
        self.process.call(_reload_weights, folder)

    def stop(self) -> None:
        self.process.call(_shut_down)
        self.process.end()


class _Program:
    llm: Any = None
    adapters: dict[str | None, Any] = {None: None}  # noqa: RUF012
    numbers = itertools.count(1)


def known_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    from vllm import EngineArgs

    # vLLM 0.35 aligns recurrent state by itself.
    needless = {"mamba_cache_mode"} - set(inspect.signature(EngineArgs).parameters)
    return {name: one for name, one in arguments.items() if name not in needless}


def _start(arguments: dict[str, Any]) -> None:
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    from vllm import LLM

    _Program.llm = LLM(**known_arguments(arguments), disable_log_stats=False)
    if "pipeline_parallel_size" in arguments:
        _Program.llm.collective_rpc(_make_buffers)


def _make_buffers(worker: Any) -> None:
    """On an eager CPU, older releases skip the run in which a later stage gets its buffers."""
    runner = worker.model_runner
    if worker.rank and runner.intermediate_tensors is None:
        runner.intermediate_tensors = worker.get_model().make_empty_intermediate_tensors(
            runner.max_num_tokens, worker.model_config.dtype, runner.device
        )


vars(_make_buffers)["umbp_keeps_kv"] = True


def _greedy(length: int, **more: Any) -> Any:
    from vllm import SamplingParams

    return SamplingParams(
        temperature=0, max_tokens=length, ignore_eos=True, detokenize=False, **more
    )


class Batch:
    """Requests that a program has sent. It may make other calls while they are under way."""

    def __init__(self) -> None:
        self._engine = _Program.llm.llm_engine
        self._sent: dict[str, Request] = {}
        self._token_counts: dict[str, int] = {}
        self._outputs: dict[str, Any] = {}

    def send(self, requests: Sequence[Request]) -> list[str]:
        sent = {str(next(_Program.numbers)): request for request in requests}
        for name, request in sent.items():
            limits = {"kv_transfer_params": request.transfer_parameters}
            self._engine.add_request(
                name,
                {"prompt_token_ids": list(request.prompt)},
                _greedy(request.length, logprobs=LIKELIEST, extra_args=limits),
                lora_request=_Program.adapters[request.adapter],
            )
            self._sent[name], self._token_counts[name] = request, 0
        return list(sent)

    def run_until(self, names: Sequence[str], token_count: int) -> None:
        """Steps until each of these requests has so many tokens, or has ended."""
        while any(self._token_counts.get(one, token_count) < token_count for one in names):
            self._step()

    def finish(self) -> list[ModelAnswer | None]:
        while self._token_counts:
            self._step()
            for name, count in list(self._token_counts.items()):
                if (enough := self._sent[name].abort_after) is not None and count >= enough:
                    self._engine.abort_request([name])
                    del self._token_counts[name]
        outputs = map(self._outputs.get, self._sent)
        return [None if one is None else _answer(one) for one in outputs]

    def _step(self) -> None:
        for output in self._engine.step():
            self._token_counts[output.request_id] = len(output.outputs[0].token_ids)
            if output.finished:
                self._outputs[output.request_id] = output
                del self._token_counts[output.request_id]


def _ask(requests: Sequence[Request]) -> list[ModelAnswer | None]:
    batch = Batch()
    batch.send(requests)
    return batch.finish()


def _answer(output: Any) -> ModelAnswer:
    return ModelAnswer(
        len(output.prompt_token_ids),
        cached_tokens=output.num_cached_tokens or 0,
        tokens=list(output.outputs[0].token_ids),
        logprobs=_as_served(output.outputs[0].logprobs),
    )


def _as_served(places: Sequence[Mapping[int, Any]]) -> list[dict[str, float | None]]:
    return [{f"token_id:{token}": one.logprob for token, one in place.items()} for place in places]


def _score(request: Request, tokens: Sequence[int]) -> ModelAnswer:
    (output,) = _Program.llm.generate(
        {"prompt_token_ids": [*request.prompt, *tokens]},
        _greedy(1, prompt_logprobs=LIKELIEST),
        lora_request=_Program.adapters[request.adapter],
        use_tqdm=False,
    )
    places = _as_served(output.prompt_logprobs[len(request.prompt) :])
    return ModelAnswer(len(request.prompt), tokens=list(tokens), logprobs=places)


def _interrupt(rehearsal: list[Request], requests: list[Request], at: float) -> str | None:
    return ctrl_c.interrupt(lambda: _ask(rehearsal), lambda: _ask(requests), at)


def _metrics() -> list[Sample]:
    _Program.llm.llm_engine.step()
    found = [one for one in _Program.llm.get_metrics() if hasattr(one, "value")]
    return [Sample(one.name.removesuffix("_total"), one.labels, one.value) for one in found]


def _reset(connector: bool) -> bool:
    return bool(_Program.llm.reset_prefix_cache(reset_connector=connector))


def _load_adapter(name: str, folder: Path) -> None:
    from vllm.lora.request import LoRARequest

    _Program.adapters[name] = LoRARequest(name, next(_Program.numbers), str(folder))
    _Program.llm.llm_engine.add_lora(_Program.adapters[name])


def _unload_adapter(name: str) -> None:
    _Program.llm.llm_engine.remove_lora(_Program.adapters.pop(name).lora_int_id)


def _reload_weights(folder: Path) -> None:
    _Program.llm.collective_rpc("reload_weights", kwargs={"weights_path": str(folder)})


def _shut_down() -> None:
    """Does what vLLM does when a program ends. A forked process runs no handlers at its exit."""
    _Program.llm.llm_engine.engine_core.shutdown()
