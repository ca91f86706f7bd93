# SPDX-License-Identifier: Apache-2.0
"""The calls that trainers make in a program with class ``LLM``."""

import functools
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from soak.engines.in_process import Batch, InProcess, _Program
from soak.engines.interface import Request
from soak.engines.models import NORMS, copy_files
from umbp.check.client import ModelAnswer

NO_FOLDER: Final = "no-such-folder"
"""With an adapter's name, the path of one that has no files."""


@attrs.frozen
class Handle:
    """What a ``LoRARequest`` says. ``folder`` is None if the adapter has no files."""

    name: str
    number: int
    folder: str | None
    is_inplace: bool = False


class Trained(InProcess):
    """Each engine has its own adapters' files, because they change in the middle of a batch."""

    def write_files(self, handle: Handle, source: Path) -> None:
        copy_files(source, Path(self._path(handle)))

    def use_adapter(self, handle: Handle) -> None:
        """Puts this handle into later requests. vLLM hears of it only from them."""
        self.process.call(_use_adapter, handle, self._path(handle))

    def add_adapter(self, handle: Handle) -> None:
        self.process.call(_add_adapter, handle, self._path(handle))

    def add_tensors(self, handle: Handle, source: Path) -> None:
        self.process.call(_in_workers, _add_tensors, handle, self._path(handle), source)

    def add_by_own_loader(self, handle: Handle, source: Path) -> None:
        self.process.call(_in_workers, _teach_loader, self._path(handle), source)
        self.add_adapter(handle)

    def has_adapter(self, handle: Handle) -> bool:
        return self.process.call(_has_adapter, handle.number)

    def remove_adapter(self, handle: Handle) -> None:
        self.process.call(_remove_adapter, handle.number)

    def write_weights(self, way: str, source: Path) -> None:
        """Copies ``NORMS`` and ``SETTINGS``. ``way`` is the call of vLLM, or ``"no call"``."""
        self.process.call(_in_model, way, functools.partial(_copy_model, source=source))

    def steer(self, way: str, kind: str | None) -> None:
        """Puts a hook or another ``forward`` around the norms of ``NORMS``. None removes it."""
        self.process.call(_in_model, way, functools.partial(_steer, kind=kind))

    def aim(self, weights: int) -> None:
        """Makes that code compute as these weights do. The model itself stays as it is."""
        self.process.call(_in_workers, _aim, weights)

    def look(self) -> None:
        self.process.call(_in_workers, _look)

    def reset_running(self) -> bool:
        return self.process.call(_reset_running)

    def sleep(self, *, connector: bool) -> None:
        self.process.call(_sleep, connector)

    def wake_up(self) -> None:
        self.process.call(_wake_up)

    def begin(self, requests: Sequence[Request]) -> None:
        """Returns when each of these requests generates. ``finish`` returns their answers."""
        self.process.call(_begin, requests)

    def send(self, requests: Sequence[Request], token_count: int) -> None:
        """Adds to the batch, and returns when those that began it have so many tokens."""
        self.process.call(_send, requests, token_count)

    def finish(self) -> list[ModelAnswer | None]:
        return self.process.call(_finish)

    def _path(self, handle: Handle) -> str:
        if handle.folder is None:
            return f"{NO_FOLDER}-{handle.name}"
        role = self.process.log.stem.partition("-")[0]
        return str(self.process.log.with_name(f"{role}-adapters") / handle.folder)


class _Open:
    batch: Batch
    first: list[str]


def _begin(requests: Sequence[Request]) -> None:
    _Open.batch = Batch()
    _Open.first = _Open.batch.send(requests)
    _Open.batch.run_until(_Open.first, 1)


def _send(requests: Sequence[Request], token_count: int) -> None:
    _Open.batch.send(requests)
    _Open.batch.run_until(_Open.first, token_count)


def _finish() -> list[ModelAnswer | None]:
    return _Open.batch.finish()


def _lora_request(handle: Handle, path: str) -> Any:
    from vllm.lora.request import LoRARequest

    return LoRARequest(handle.name, handle.number, path, load_inplace=handle.is_inplace)


def _use_adapter(handle: Handle, path: str) -> None:
    _Program.adapters[handle.name] = _lora_request(handle, path)


def _add_adapter(handle: Handle, path: str) -> None:
    _Program.llm.llm_engine.add_lora(_lora_request(handle, path))


def _has_adapter(number: int) -> bool:
    return number in _Program.llm.llm_engine.list_loras()


def _remove_adapter(number: int) -> None:
    _Program.llm.llm_engine.remove_lora(number)


def _in_workers(function: Callable[..., None], *arguments: Any) -> None:
    _Program.llm.collective_rpc(function, args=arguments)


def _add_tensors(worker: Any, handle: Handle, path: str, source: Path) -> None:
    from safetensors.torch import load_file
    from vllm.lora.request import _TensorLoRARequest

    request = _TensorLoRARequest(
        handle.name,
        handle.number,
        path,
        _peft_config=json.loads((source / "adapter_config.json").read_text()),
        _lora_tensors=load_file(source / "adapter_model.safetensors"),
    )
    worker.add_lora(request)


_SOURCES: Final[dict[str, Path]] = {}


def _teach_loader(_: Any, path: str, source: Path) -> None:
    """Replaces the loader in its class, so that a path stands for weights from elsewhere."""
    from msgspec.structs import replace
    from vllm.lora.worker_manager import LRUCacheWorkerLoRAManager

    if not _SOURCES:
        load = LRUCacheWorkerLoRAManager._load_adapter

        def load_from_elsewhere(manager: Any, request: Any) -> Any:
            folder = _SOURCES.get(request.lora_path, request.lora_path)
            return load(manager, replace(request, lora_path=str(folder)))

        LRUCacheWorkerLoRAManager._load_adapter = load_from_elsewhere
    _SOURCES[path] = source


def _in_model(way: str, function: Callable[[Any], None]) -> None:
    llm = _Program.llm
    if way == "apply_model":
        llm.apply_model(function)
    elif way == "collective_rpc":
        _in_workers(functools.partial(_in_worker, function=function))
    else:
        _in_worker(llm.llm_engine.model_executor.driver_worker, function)


def _in_worker(worker: Any, function: Callable[[Any], None]) -> None:
    function(worker.model_runner.model)


def _copy_model(model: Any, source: Path) -> None:
    from safetensors.torch import load_file

    tensors = load_file(source / "model.safetensors")
    for name, parameter in model.named_parameters():
        if name in NORMS.values():
            parameter.data.copy_(tensors[name])
    config = json.loads((source / "config.json").read_text())
    for layer in model.modules():
        if hasattr(layer, "variance_epsilon"):
            layer.variance_epsilon = config["rms_norm_eps"]
        for name, table in layer.named_buffers(recurse=False):
            if name in ("inv_freq", "cos_sin_cache"):
                table.copy_(_rotary_table(layer, table, config.get("rope_theta")))


_FIRST_TABLES: Final[dict[int, Any]] = {}


def _rotary_table(layer: Any, table: Any, theta: float | None) -> Any:
    import torch

    first = _FIRST_TABLES.setdefault(id(layer), table.clone())
    if theta is None:
        return first
    count = len(table) if table.dim() == 1 else table.shape[1] // 2
    frequencies = 1 / theta ** (torch.arange(count) / count)
    if table.dim() == 1:
        return frequencies
    angles = torch.outer(torch.arange(len(table)), frequencies)
    return torch.cat([angles.cos(), angles.sin()], dim=-1)


class _Steering:
    negated: str | None = None


def _steer(model: Any, kind: str | None) -> None:
    for path, layer in model.named_modules():
        if (name := f"{path}.weight") not in NORMS.values():
            continue
        if kind == "a hook":
            layer.register_forward_hook(lambda _, __, output, name=name: _steered(name, output))
        elif kind is not None:
            layer.forward = functools.partial(_steered_forward, name, layer.forward)
        else:
            layer._forward_hooks.clear()
            vars(layer).pop("forward", None)


def _steered_forward(name: str, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return _steered(name, forward(*args, **kwargs))


def _steered(name: str, output: Any) -> Any:
    if name != _Steering.negated:
        return output
    return (-output[0], *output[1:]) if isinstance(output, tuple) else -output


def _aim(_: Any, weights: int) -> None:
    _Steering.negated = NORMS.get(weights)


def _look(worker: Any) -> None:
    assert all(one.isfinite().all() for one in worker.get_model().parameters())


for _call in (_look, _add_tensors, _teach_loader):  # umbp follows adapters in its own way.
    vars(_call)["umbp_keeps_kv"] = True


def _reset_running() -> bool:
    return bool(_Program.llm.reset_prefix_cache(reset_running_requests=True))


def _sleep(connector: bool) -> None:
    _Program.llm.sleep(level=1, reset_connector=connector)


def _wake_up() -> None:
    _Program.llm.wake_up()
