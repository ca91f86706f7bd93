# SPDX-License-Identifier: Apache-2.0
"""Reads the limits that a client sets in a request's ``kv_transfer_params``.

The names are those of vLLM's ``OffloadingConnector`` and of LMCache. Nothing validates the values.
"""

import logging
from collections.abc import Mapping
from typing import Final

from umbp.connector.scheduler.views import Request

logger = logging.getLogger(__name__)

_LOAD: Final = "max_load_tokens"
_STORE: Final = ("max_offload_tokens", "lmcache.max_offload_tokens")


def load_limit(request: Request) -> int | None:
    """Returns how many tokens a request may load, or None if it has no readable limit."""
    params = _params(request)
    return 0 if params.get("lmcache.skip_load") else _tokens(params.get(_LOAD))


def store_limit(request: Request) -> int | None:
    """Returns how many first tokens of a request may be stored, or None if it has no limit.

    An unreadable limit counts as 0, because its client does not want all to be stored.
    """
    if not (params := _params(request)):
        return None
    if params.get("lmcache.skip_save"):
        return 0
    limits = (params.get(name) for name in _STORE)
    return min((_tokens(one) or 0 for one in limits if one is not None), default=None)


def warn_of_unreadable(request: Request) -> None:
    params = _params(request)
    for name in (_LOAD, *_STORE) if params else ():
        if (value := params.get(name)) is not None and _tokens(value) is None:
            logger.warning(
                "%s in the kv_transfer_params of request %s is not a number of tokens, so umbp "
                "%s; set it to a whole number, 0 or more",
                name,
                request.request_id,
                "ignores it" if name == _LOAD else "stores nothing of the request",
            )


def _params(request: Request) -> Mapping[str, object]:
    params = request.kv_transfer_params
    return params if isinstance(params, dict) else {}


def _tokens(value: object) -> int | None:
    if isinstance(value, float) and value.is_integer():  # gRPC has no other kind of number.
        value = int(value)
    return value if type(value) is int and value >= 0 else None
