# SPDX-License-Identifier: Apache-2.0
"""A real engine in a process of its own, and the calls that a trainer makes on it."""

import functools
import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

PROMPT: Final = {"prompt_token_ids": list(range(3, 43))}
STATUS_CALLS: Final = 20
STEPPED_SHARE: Final = 10
"""With steps between its calls, an update sends one of this many tensors."""

Call = Callable[[], object]


@attrs.frozen
class Case:
    """``calls`` names a method of ``TrainedEngine``. A running request makes steps between them."""

    calls: str
    is_whole: bool = False
    has_request: bool = False
    has_resets: bool = False
    is_update: bool = True


@attrs.frozen
class Sample:
    """The CPU time of a case, and that of each read of the weights in it."""

    call_count: int
    seconds: float
    reads_s: list[float]


def _load(worker: Any, tensors: Sequence[tuple[str, Any]]) -> None:
    worker.get_model().load_weights(tensors)


def _copy(_: Any, pairs: Sequence[tuple[Any, Any]]) -> None:
    for parameter, value in pairs:
        parameter.data.copy_(value)


def _rank(worker: Any) -> int:
    return int(worker.rank)


class TrainedEngine:
    """Without ``options``, the engine has no connector. ``tensor_count`` limits an update."""

    def __init__(
        self, model: Path, options: Mapping[str, Any] | None, tensor_count: int, *, has_lora: bool
    ) -> None:
        os.environ.update(VLLM_ENABLE_V1_MULTIPROCESSING="0", VLLM_NO_USAGE_STATS="1")
        os.environ.setdefault("VLLM_LOGGING_LEVEL", "ERROR")
        os.environ.setdefault("VLLM_CPU_KVCACHE_SPACE", "1")
        os.environ.setdefault("OMP_NUM_THREADS", "1")
        os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")
        from safetensors.torch import load_file
        from vllm import LLM

        _keep_weights_in_parameters()
        transfer = {"kv_connector": "UMBPConnector", "kv_role": "kv_both"}
        self._llm: Any = LLM(
            str(model),
            block_size=32,
            max_model_len=1024,
            max_num_batched_tokens=1024,
            max_num_seqs=4,
            num_gpu_blocks_override=64,
            enforce_eager=True,
            enable_prefix_caching=True,
            skip_tokenizer_init=True,
            enable_lora=has_lora,
            kv_transfer_config=options and transfer | {"kv_connector_extra_config": options},
        )
        self._folder, self._tensor_count = model, tensor_count
        self._tensors = list(load_file(model / "model.safetensors").items())
        self._reads_s = _timed_reads()
        self._serial = 0

    def run(self, case: Case) -> Sample:
        """Times the calls, the reset after an update, and the next first token."""
        engine = self._llm.llm_engine
        for _ in range(2):  # umbp then has a snapshot, so it watches the calls.
            self._llm.reset_prefix_cache()
            self._first_token()
        calls: list[Call] = getattr(self, case.calls)(case)
        if case.has_request:
            engine.add_request("rollout", PROMPT, _sampling(900))
            self._next_token()
        self._reads_s.clear()
        begun_s = time.process_time()
        for call in calls:
            call()
            if case.has_resets:
                self._llm.reset_prefix_cache(reset_running_requests=True)
            if case.has_request:
                self._next_token()
        if case.is_update:
            self._llm.reset_prefix_cache(reset_running_requests=True)
        (self._next_token if case.has_request else self._first_token)()
        sample = Sample(len(calls), time.process_time() - begun_s, list(self._reads_s))
        engine.abort_request(["rollout"])
        self._first_token()
        return sample

    def load_weights(self, case: Case) -> list[Call]:
        return self._update(_load, self._tensors, case)

    def copies(self, case: Case) -> list[Call]:
        return self._update(_copy, self._new_values(), case)

    def apply_model(self, _: Case) -> list[Call]:
        pairs = self._new_values()[: self._tensor_count]
        writes = [functools.partial(_copy, pairs=[pair]) for pair in pairs]
        return [functools.partial(self._llm.apply_model, write) for write in writes]

    def reload_weights(self, _: Case) -> list[Call]:
        path = {"weights_path": str(self._folder)}
        return [lambda: self._llm.collective_rpc("reload_weights", kwargs=path)]

    def status(self, _: Case) -> list[Call]:
        return [lambda: self._llm.collective_rpc(_rank)] * STATUS_CALLS

    def reset(self, _: Case) -> list[Call]:
        return [self._llm.reset_prefix_cache]

    def sleep(self, _: Case) -> list[Call]:
        return [self._llm.sleep, self._llm.wake_up]

    def adapter(self, _: Case) -> list[Call]:
        from vllm.lora.request import LoRARequest

        self._serial += 1
        folder = _write_adapter(self._folder / f"adapter-{os.getpid()}", self._tensors)
        adapter = LoRARequest(f"policy {self._serial}", self._serial, str(folder))
        engine = self._llm.llm_engine
        return [
            lambda: engine.add_lora(adapter),
            lambda: self._first_token(lora_request=adapter),
            lambda: engine.remove_lora(adapter.lora_int_id),
        ]

    def _new_values(self) -> list[tuple[Any, Any]]:
        """Makes no call, because umbp would begin to watch before the clock starts."""
        model = self._llm.llm_engine.model_executor.driver_worker.get_model()
        return [(one, -one.data) for one in model.parameters()]

    def _update(self, write: Callable[..., None], items: list[Any], case: Case) -> list[Call]:
        count = self._tensor_count // (STEPPED_SHARE if case.has_request else 1)
        parts = [items] if case.is_whole else [[one] for one in items[:count]]
        return [functools.partial(self._llm.collective_rpc, write, args=(one,)) for one in parts]

    def _first_token(self, **more: Any) -> None:
        self._llm.generate(PROMPT, _sampling(1), use_tqdm=False, **more)

    def _next_token(self) -> None:
        while not self._llm.llm_engine.step():
            pass


def _sampling(token_count: int) -> Any:
    from vllm import SamplingParams

    return SamplingParams(temperature=0, max_tokens=token_count, ignore_eos=True, detokenize=False)


def _keep_weights_in_parameters() -> None:
    """On a CPU, vLLM would hand them to its kernels. On a GPU, they stay."""
    from vllm.model_executor.layers import utils

    dispatch = utils.dispatch_cpu_unquantized_gemm
    utils.dispatch_cpu_unquantized_gemm = lambda layer, remove_weight: dispatch(layer, False)
    vars(utils.dispatch_cpu_unquantized_gemm)["umbp_keeps_kv"] = True


def _timed_reads() -> list[float]:
    """Returns a list that gets the time of each later comparison of the weights."""
    from umbp.connector.identity.snapshots import Snapshots

    times: list[float] = []
    compare = Snapshots.compare

    def timed(self: Snapshots, *, trusts: bool) -> str | None:
        begun_s = time.process_time()
        reason = compare(self, trusts=trusts)
        times.append(time.process_time() - begun_s)
        return reason

    Snapshots.compare = timed  # type: ignore[method-assign]
    return times


def _write_adapter(folder: Path, tensors: Sequence[tuple[str, Any]]) -> Path:
    import torch
    from safetensors.torch import save_file

    adapter = {
        f"base_model.model.{name.removesuffix('weight')}lora_{side}.weight": torch.randn(shape) / 9
        for name, weight in tensors
        if ".self_attn." in name
        for side, shape in (("A", (8, weight.shape[1])), ("B", (weight.shape[0], 8)))
    }
    folder.mkdir(exist_ok=True)
    save_file(adapter, folder / "adapter_model.safetensors")
    modules = ["q_proj", "k_proj", "v_proj", "o_proj"]
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": modules}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    return folder


_engines: list[TrainedEngine] = []


def start(model: Path, options: Mapping[str, Any] | None, tensors: int, has_lora: bool) -> None:
    _engines.append(TrainedEngine(model, options, tensors, has_lora=has_lora))


def run(case: Case) -> Sample:
    return _engines[0].run(case)
