# SPDX-License-Identifier: Apache-2.0
"""Keeps vLLM from accepting embeddings from clients only because the engine has umbp.

vLLM takes every connector that loads KV for the decode side of disaggregated prefill. It then sets
``enable_mm_embeds`` and ``allow_missing_mm_embeddings``, each time that it checks a configuration.
"""

import copy
import functools
import inspect
import logging
from collections.abc import Callable
from typing import Any

from umbp.connector.vllm_compat.listed import listed_connectors
from umbp.connector.vllm_compat.patching import intercept_class


@functools.cache
def keep_choice_of_embeddings(on_accept: Callable[[object], None]) -> None:
    """Keeps vLLM from turning on ``enable_mm_embeds`` if only connectors of umbp load KV.

    Beside another that does, calls ``on_accept(kv_transfer_config)`` when vLLM turns it on.
    """
    from vllm.config import VllmConfig

    if not hasattr(VllmConfig, "_resolve_mm_embedding_inputs"):
        return  # This runs in engines without umbp, too. ``check_hooks`` refuses the others.

    def resolve_without_umbp(plain: Any, self: Any, /, *args: Any, **kwargs: Any) -> Any:
        def resolve(config: Any) -> Any:
            return plain(config, *args, **kwargs)

        transfer = self.kv_transfer_config
        listed = listed_connectors(transfer)
        if not any(one.is_ours for one in listed) or (media := _media_config(self)) is None:
            return resolve(self)
        if all(one.is_ours or one.role == "kv_producer" for one in listed):
            return resolve(_with(self, kv_transfer_config=None))
        was_enabled, result = media.enable_mm_embeds, resolve(self)
        if media.enable_mm_embeds and not was_enabled:
            on_accept(transfer)
        return result

    intercept_class(VllmConfig, "_resolve_mm_embedding_inputs", resolve_without_umbp)


def media_config_as_vllm_sets_it(vllm_config: Any) -> dict[int, object]:
    """Returns a copy of the ``MultiModalConfig``, if any, under the ``id`` of the original.

    The copy has the flags for embeddings that vLLM would set for ``kv_both`` without umbp's patch.
    Manifests record these in every role, so that such KV from umbp 0.3 keeps its namespace.
    """
    from vllm.config import VllmConfig

    if (media := _media_config(vllm_config)) is None:
        return {}
    transfer = vllm_config.kv_transfer_config
    engine = _with(vllm_config, kv_transfer_config=transfer and _with(transfer, kv_role="kv_both"))
    model = _with(vllm_config.model_config, multimodal_config=copy.copy(media))
    # vLLM would log that it accepts embeddings.
    log = logging.getLogger(VllmConfig.__module__)
    was_disabled, log.disabled = log.disabled, True
    try:
        inspect.unwrap(VllmConfig._resolve_mm_embedding_inputs)(_with(engine, model_config=model))
    finally:
        log.disabled = was_disabled
    return {id(media): model.multimodal_config}


def _media_config(vllm_config: Any) -> Any:
    return getattr(vllm_config.model_config, "multimodal_config", None)


def _with(config: Any, **fields: object) -> Any:
    """Copies a configuration with other fields. vLLM's ``replace`` would check it again."""
    changed = copy.copy(config)
    vars(changed).update(fields)
    return changed
