# SPDX-License-Identifier: Apache-2.0
"""Describes all that can change an engine's KV besides its weights: settings, code and platform."""

import copy
import dataclasses
import enum
import functools
import hashlib
import importlib.metadata
import json
import math
import os
import platform
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import torch

from umbp.connector.identity.files import files_digest, files_in
from umbp.connector.identity.harmless import is_harmless_field, is_harmless_variable
from umbp.connector.identity.namespace import without_volatile
from umbp.connector.identity.origins import pieces, source_file
from umbp.connector.vllm_compat.embeddings import media_config_as_vllm_sets_it
from umbp.connector.vllm_compat.running import local_folder

_PROCESSOR_FILES: Final = ("*process*.json", "*feature_extract*.json", "params.json", "tekken.json")
_MEDIA_LIBRARIES: Final = (
    "av",
    "librosa",
    "mistral_common",
    "opencv-python-headless",
    "pillow",
    "torchaudio",
    "torchvision",
    "transformers",
)
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")
_TEXT_MAX: Final = 2000
"""The most characters of a list's or a mapping's JSON that a manifest includes.

It has only a digest of longer ones, such as lists of quantized layers.
"""


def settings(vllm_config: Any, built_length: int | None = None) -> dict[str, Any]:
    """Returns every field of vLLM's configuration that is not known to be harmless.

    The result depends neither on free memory nor on the order of a set. ``built_length`` is the
    ``max_model_len`` with which vLLM has built the model, if it may have shortened it since.
    """
    # A quantization's lists of names are sets of layers. The weights show their effect.
    replaced: dict[int, Any] = {
        id(names): sorted(names)
        for names in (vars(vllm_config.quant_config).values() if vllm_config.quant_config else ())
        if isinstance(names, list) and all(isinstance(name, str) for name in names)
    }
    if built_length is not None:
        model = replaced[id(vllm_config.model_config)] = copy.copy(vllm_config.model_config)
        model.max_model_len = built_length
    return _settings(vllm_config, replaced)


def earlier_settings(vllm_config: Any) -> dict[str, Any]:
    """Returns the settings as umbp 0.2 has recorded them."""
    return _settings(vllm_config, {})


def _settings(vllm_config: Any, replaced: Mapping[int, Any]) -> dict[str, Any]:
    replaced = {**replaced, **media_config_as_vllm_sets_it(vllm_config)}
    described: dict[str, Any] = _describe(vllm_config, (), replaced)
    # vLLM appends to this list each time that it checks a configuration.
    operators = vllm_config.compilation_config.custom_ops
    described["compilation_config"]["custom_ops"] = sorted(set(operators))
    return described


def variables() -> dict[str, str]:
    """Returns vLLM's environment variables that are set, except those known not to affect KV."""
    from vllm.envs import environment_variables

    names = sorted(os.environ.keys() & environment_variables.keys())
    return {name: os.environ[name] for name in names if not is_harmless_variable(name)}


def _describe(value: Any, parents: tuple[int, ...], replaced: Mapping[int, Any]) -> Any:
    """Converts any value to JSON's types, with the same result in every process.

    ``replaced`` has, by ``id``, what stands for an object wherever it occurs.
    """
    value = replaced.get(id(value), value)
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float) and math.isfinite(value):
        return value
    if isinstance(value, str | os.PathLike):
        return str(value)
    if id(value) in parents:
        return "..."
    describe = functools.partial(_describe, parents=(*parents, id(value)), replaced=replaced)
    if isinstance(value, Mapping):
        return _short({str(describe(key)): describe(one) for key, one in value.items()})
    if isinstance(value, list | tuple):
        return _short(list(map(describe, value)))
    if isinstance(value, set | frozenset):
        return _short(sorted(map(describe, value), key=str))
    if hasattr(value, "__qualname__"):
        return value.__qualname__
    if hasattr(value, "to_dict"):
        return describe(without_volatile(value.to_dict()))
    if hasattr(value, "tolist"):
        return describe(value.tolist())
    kind = type(value)
    if dataclasses.is_dataclass(value):
        return {
            field.name: describe(getattr(value, field.name, None))
            for field in dataclasses.fields(value)
            if not is_harmless_field(kind, field.name)
        }
    if isinstance(value, torch.nn.Module):
        return kind.__qualname__
    if getattr(value, "__dict__", None):
        return describe({"class": kind.__qualname__, **vars(value)})
    return _ADDRESS.sub("", repr(value))


def _short(value: Any) -> Any:
    text = json.dumps(value, sort_keys=True)
    return value if len(text) <= _TEXT_MAX else hashlib.sha256(text.encode()).hexdigest()[:32]


def media(model_config: Any) -> dict[str, str] | None:
    """Returns digests of the files and versions of the libraries that prepare images and sound.

    Returns None for a model of text. vLLM hashes an image as the client has sent it, so its hashes
    cover none of these.
    """
    if not model_config.is_multimodal_model:
        return None
    patterns = (*_PROCESSOR_FILES, *(["*.py"] if model_config.trust_remote_code else []))
    folders = (
        local_folder(model_config.model, model_config.revision),
        local_folder(model_config.tokenizer, model_config.tokenizer_revision),
    )
    by_name: dict[str, set[str]] = {}
    for folder in filter(None, folders):
        for file in files_in(folder if folder.is_dir() else folder.parent, patterns):
            by_name.setdefault(file.name, set()).add(files_digest([file]))
    files = {name: " ".join(sorted(digests)) for name, digests in by_name.items()}
    return files | {name: _version(name) for name in _MEDIA_LIBRARIES}


def _version(distribution: str) -> str:
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return ""


def code(models: Iterable[torch.nn.Module]) -> str:
    """Fingerprints the source files of all layers. Plugins and remote code have no version."""
    layers = [layer for model in models for layer in model.modules()]
    helpers = [vars(layer).get(name) for layer in layers for name in ("quant_method", "impl")]
    names = {base.__module__ for kind in set(map(type, layers + helpers)) for base in kind.__mro__}
    files = (getattr(sys.modules.get(name), "__file__", None) for name in names)
    return files_digest(Path(file) for file in files if file and os.path.isfile(file))


def patches(found: Mapping[str, Any]) -> str:
    """Fingerprints foreign code by its places and its source files."""
    files = {source_file(piece) for one in found.values() for piece in pieces(one)}
    sources = files_digest(map(Path, filter(os.path.isfile, files)))
    return hashlib.sha256(repr((sorted(found), sources)).encode()).hexdigest()[:32]


def hardware() -> dict[str, str]:
    """Returns the device's type, architecture and FP8 format, which decide what KV's bytes mean."""
    from vllm.platforms import current_platform

    if current_platform.is_cpu():
        amx = " AMX" if torch.cpu._is_amx_tile_supported() else ""
        architecture = f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}{amx}"
    else:
        index = torch.accelerator.current_device_index()
        device = torch.get_device_module().get_device_properties(index)
        if current_platform.is_rocm():
            architecture = device.gcnArchName.partition(":")[0]
        elif current_platform.is_cuda():
            architecture = f"sm_{device.major}{device.minor}"
        else:
            architecture = device.name
    return {
        "name": current_platform.device_name,
        "architecture": architecture,
        "fp8": str(current_platform.fp8_dtype()),
    }
