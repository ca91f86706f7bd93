# SPDX-License-Identifier: Apache-2.0
"""Keeps clients from skipping the chat template only because the server has umbp.

A decode engine takes ``kv_transfer_params["prompt_token_ids"]`` in place of a chat's messages.
Since 0.36, vLLM allows that only beside a connector that is not on its list of offloading ones.
"""

import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any, Final

from umbp.connector.vllm_compat.listed import listed_connectors
from umbp.connector.vllm_compat.patching import intercept_class

_RENDERER: Final = "vllm.renderers.online_renderer"


def guard_chat_template(*, imports: bool = False) -> None:
    """Makes vLLM ignore umbp's connectors when it decides if clients may skip the chat template.

    Without ``imports``, it patches vLLM's renderer only in a process that has imported that.
    """
    module = importlib.import_module(_RENDERER) if imports else sys.modules.get(_RENDERER)
    # A nightly build may have the check before it has the mark of 0.36.
    if hasattr(module, "_has_prompt_token_id_reuse_connector"):
        _patch(module)


@functools.cache
def _patch(module: Any) -> None:
    def takes_ids(plain: Callable[..., bool], renderer: Any, /, *args: Any, **kwargs: Any) -> bool:
        connectors = listed_connectors(renderer.config.kv_transfer_config)
        others = [one.name for one in connectors if not one.is_ours]
        if len(others) == len(connectors):
            return plain(renderer, *args, **kwargs)
        return not module._OFFLOAD_ONLY_CONNECTORS.issuperset(others)

    intercept_class(module, "_has_prompt_token_id_reuse_connector", takes_ids)
