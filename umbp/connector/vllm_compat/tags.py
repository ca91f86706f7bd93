# SPDX-License-Identifier: Apache-2.0
"""Puts a request's tags of LMCache into its block hashes, because they keep tenants apart.

A rule for umbp's lookups and stores would not do: another tenant could find the blocks in vLLM's
own cache, and store them as its own.
"""

import hashlib
import json
from collections.abc import Callable
from typing import Any, Final

import attrs

from umbp.connector.vllm_compat.scheduler import give_own_salt

_PREFIX: Final = "lmcache.tag."


@attrs.frozen(eq=False)
class _TagHasher:
    """A block hasher that adds the tags to the cache salt, only for the hashes.

    Routers and other connectors read the request's own salt.
    """

    _hash_blocks: Callable[[Any], list[bytes]]
    _tags: bytes

    def __call__(self, request: Any) -> list[bytes]:
        salt = request.cache_salt
        # A client's salt is text, so none equals these bytes. Stored KV depends on them.
        request.cache_salt = self._tags + (salt or "").encode(errors="surrogatepass")
        try:
            return self._hash_blocks(request)
        finally:
            request.cache_salt = salt


def hash_tags(request: Any) -> None:
    """Gives a new request block hashes that only requests with the same tags have.

    The order of the tags does not count, but their types do.
    """
    params = request.kv_transfer_params
    if not (params and isinstance(params, dict)):
        return
    tags = {key: one for key, one in params.items() if str(key).startswith(_PREFIX)}
    if not tags:
        return
    try:
        text = json.dumps(tags, sort_keys=True)
    except (TypeError, ValueError):  # A program may pass any object, whose text need not be unique.
        give_own_salt(request)
        return
    digest = hashlib.sha256(text.encode()).digest()
    request._block_hasher = _TagHasher(request._block_hasher, digest)
    request.block_hashes.clear()
    request.update_block_hashes()
