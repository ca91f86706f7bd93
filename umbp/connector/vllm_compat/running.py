# SPDX-License-Identifier: Apache-2.0
"""Reaches the parts of a running engine for which vLLM's connector interface has no hook."""

import contextlib
import functools
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from umbp.connector.vllm_compat.patching import calling_object, intercept, intercept_class
from umbp.connector.vllm_compat.release import build_name
from umbp.errors import ConfigError

T = TypeVar("T")

_WORKERS: Final = "vllm.v1.worker.worker_base"
_WEIGHT_WRITERS: Final = (
    "load_model",
    "load_weights",
    "reload_weights",
    "reset_weights",
    "update_weights",
    "finish_weight_update",
)
_built_lengths: Final["weakref.WeakKeyDictionary[Any, int]"] = weakref.WeakKeyDictionary()

# ---------------------------------------------------------------- who calls the connector


def calling_worker() -> Any:
    """Returns the worker that is starting the connector, or None outside an engine."""
    worker = calling_object(_WORKERS, "WorkerBase")
    return worker if getattr(worker, "model_runner", None) is not None else None


def calling_executor() -> Any:
    """Returns the executor of the engine that is creating its scheduler, or None.

    vLLM's handshake cannot replace this. A ``MultiConnector`` passes on the handshake of only one
    of its connectors, and NIXL needs it.
    """
    return getattr(calling_object("vllm.v1.engine.core", "EngineCore"), "model_executor", None)


class _Failure(NamedTuple):
    """What a rank that cannot start gives to the next ``gather``, in place of its value."""

    rank: int
    reason: str


class _OtherRankError(ConfigError):
    """Another rank cannot start."""


@contextlib.contextmanager
def failing_together() -> Iterator[None]:
    """Makes a part of the start fail on all ranks if it fails on one. Every rank must enter this.

    vLLM's worker survives the error, so the other ranks would wait for it in ``gather``.
    """
    if (worker := calling_worker()) is None:
        yield
        return
    try:
        yield
    except _OtherRankError:
        raise
    except Exception as error:
        with contextlib.suppress(Exception):  # The first error says more.
            gather(_Failure(worker.rank, str(error) or repr(error)))
        raise
    gather(None)


def gather(value: T, *, across_engines: bool = False) -> list[T]:
    """Returns the value of every rank, in the same order on all. Every rank must call this.

    With ``across_engines``, the data-parallel ranks of a mixture of experts take part, too.
    """
    import torch
    from vllm.distributed import get_dp_group, get_pcp_group, get_pp_group, get_tp_group

    values = [value]
    engines = [get_dp_group()] if across_engines else []
    for group in (get_tp_group(), get_pcp_group(), get_pp_group(), *engines):
        if group.world_size > 1:
            parts: list[list[T]] = [[] for _ in range(group.world_size)]
            torch.distributed.all_gather_object(parts, values, group=group.cpu_group)
            values = [one for part in parts for one in part]
    for one in values:
        if isinstance(one, _Failure):
            raise _OtherRankError(f"rank {one.rank}: {one.reason}")
    return values


def of_each_rank(value: T, rank_count: int) -> list[T]:
    """Returns every rank's value, as ``gather`` does. Outside an engine, it repeats ``value``."""
    return [value] * rank_count if calling_worker() is None else gather(value)


def is_last_pp_rank() -> bool:
    """Returns whether this worker is in the pipeline stage that samples, and that has a drafter."""
    from vllm.distributed import get_pp_group

    return calling_worker() is None or bool(get_pp_group().is_last_rank)


# ---------------------------------------------------------------- hooks


def on_each_worker(prepare: Callable[[Any], None]) -> None:
    """Makes each new worker call ``prepare`` with its configuration, before it loads the model.

    Does nothing in a process that has not imported vLLM's workers. May be called again.
    """
    if _WORKERS in sys.modules:
        _wrap_workers(prepare)


@functools.cache
def _wrap_workers(prepare: Callable[[Any], None]) -> None:
    def create_and_prepare(create: Any, self: Any, /, *args: Any, **kwargs: Any) -> None:
        create(self, *args, **kwargs)
        model = self.vllm_config.model_config
        if getattr(model, "original_max_model_len", None) == -1:
            _built_lengths[self] = model.max_model_len
        prepare(self.vllm_config)

    intercept_class(sys.modules[_WORKERS].WorkerBase, "__init__", create_and_prepare)


@functools.cache
def around_each_load(watch: Callable[[Any, Any], contextlib.AbstractContextManager[None]]) -> None:
    """Makes vLLM's loaders fill each new model inside ``watch(vllm_config, model)``."""
    from vllm.model_executor.model_loader.base_loader import BaseModelLoader

    def load_and_watch(load: Any, self: Any, /, vllm_config: Any, *args: Any, **kwargs: Any) -> Any:
        def fill(load_weights: Callable[..., Any], model: Any, *more: Any, **named: Any) -> Any:
            with watch(vllm_config, model):
                return load_weights(model, *more, **named)

        with intercept(self, "load_weights", fill):
            return load(self, vllm_config, *args, **kwargs)

    intercept_class(BaseModelLoader, "load_model", load_and_watch)


def watch_worker(
    worker: Any,
    *,
    on_write: Callable[[], None],
    around_access: Callable[[object], contextlib.AbstractContextManager[object]],
    load_adapter: Callable[..., Any],
) -> contextlib.ExitStack:
    """Patches a worker's ways to change its model, until the caller closes the result.

    Args:
        on_write: Runs before vLLM writes weights.
        around_access: Surrounds a function of the user to which vLLM hands the model, and gets it.
        load_adapter: Runs in place of vLLM's loader of LoRA adapters, with it and the request.
    """

    def write(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        on_write()
        return method(*args, **kwargs)

    def access(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with around_access(next(iter([*args, *kwargs.values()]), None)):
            return method(*args, **kwargs)

    hooks = contextlib.ExitStack()
    for owner in (worker, worker.model_runner, *loaded_models(worker).values()):
        for name in _WEIGHT_WRITERS:
            if hasattr(owner, name):
                hooks.enter_context(intercept(owner, name, write))
    hooks.enter_context(intercept(worker, "apply_model", access))
    if worker.vllm_config.lora_config is not None:
        manager = worker.model_runner.lora_manager
        hooks.enter_context(intercept(manager, "_load_adapter", load_adapter))
    return hooks


# ---------------------------------------------------------------- the model


def loaded_models(worker: Any) -> dict[str, Any]:
    """Returns a worker's model and draft model, under their names in the manifest."""
    import torch

    get_draft = getattr(worker.model_runner, "get_draft_model", lambda: None)
    models = {"model": worker.get_model(), "draft_model": get_draft()}
    return {name: one for name, one in models.items() if isinstance(one, torch.nn.Module)}


def may_move(module: Any) -> bool:
    """Returns whether vLLM may move a layer's weights, to balance experts or to offload them."""
    return hasattr(module, "get_expert_weights") or "forward" in vars(module)


def built_length(worker: Any) -> int | None:
    """Returns the ``max_model_len`` that a worker began with, if vLLM fits it to free memory."""
    return _built_lengths.get(worker)


def inner_tensors(tensor: Any, suffix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields (suffix for the name, plain tensor) for each tensor with a parameter's bytes."""
    import torch

    if hasattr(tensor, "__tensor_flatten__"):
        parts = {name: getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]}
    else:
        parts = getattr(tensor, "partitions", {})  # vLLM's ``SharedWeightParameter``.
    for name, part in parts.items():
        yield from inner_tensors(part, f"{suffix}.{name}")
    if not parts and not torch.nn.parameter.is_lazy(tensor):
        with torch._C.DisableTorchFunctionSubclass():
            plain = tensor.detach()
        yield suffix, plain


def attention_kernels(runner: Any) -> list[dict[str, Any]]:
    """Returns, for each KV cache group, the attention backends that vLLM has picked."""
    # The first model runner, which exists before 0.34, keeps the sizes private.
    sizes = getattr(runner, "kernel_block_sizes", None) or runner._kernel_block_sizes
    return [
        {
            "kernel_block_size": sizes[index] if index < len(sizes) else None,
            "backends": [
                {
                    "name": one.backend.__qualname__,
                    "layers": " ".join(sorted(one.layer_names)),
                    # Since 0.35, a backend may split blocks further.
                    "kernel_block_size": getattr(one, "kernel_block_size", None),
                }
                for one in sorted(group, key=lambda one: sorted(one.layer_names))
            ],
        }
        for index, group in enumerate(runner.attn_groups)
    ]


def full_version() -> str:
    """Returns what identifies this build of vLLM in a manifest."""
    return build_name()


def local_folder(name: str, revision: str | None) -> Path | None:
    """Returns where this host has the files of a model. Downloads nothing."""
    from vllm.transformers_utils.repo_utils import try_get_local_file

    if Path(name).exists():
        return Path(name)
    revision = getattr(revision, "resolved", revision)
    found = (try_get_local_file(name, file, revision) for file in ("config.json", "params.json"))
    return next((file.parent for file in found if isinstance(file, Path)), None)
