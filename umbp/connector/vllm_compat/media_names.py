# SPDX-License-Identifier: Apache-2.0
"""Replaces a client's ``uuid`` for an image, a video or a sound with a digest of the content.

vLLM hashes a ``uuid`` in place of the content, so it needs names that are unique while its own
caches last. umbp's pools last longer, and several engines share them.
"""

import functools
import hashlib
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

from umbp.connector.vllm_compat.listed import listed_connectors
from umbp.connector.vllm_compat.patching import intercept_class

_PREFIX: Final = "umbp-"
"""Marks a digest that has replaced a ``uuid``. Stored KV depends on it."""
_DIGEST: Final = re.compile(f"(content:|(uuid:)?{_PREFIX})?[0-9a-f]{{64}}")
"""Newer releases of vLLM tag a hash with its origin."""
_NAMES_MAX: Final = 1 << 18
"""How many names a front end remembers, in about 250 bytes each."""


def is_digest(media_hash: str) -> bool:
    """Returns whether vLLM's hash of a media item begins with a digest, and not with a name."""
    return _DIGEST.match(media_hash) is not None


class _Contents:
    """The digest of the content that one front end has last seen under each name."""

    def __init__(self, algorithm: str) -> None:
        from vllm.utils.cache import LRUCache

        self._algorithm = algorithm
        self._digests: LRUCache[bytes, str] = LRUCache(_NAMES_MAX)
        self._lock = threading.Lock()

    def digest(self, modality: str, name: str, items: Any, index: int) -> str:
        """Returns the digest of an item. One without data has that of its name's last content.

        An unknown name without data stays as it is, and vLLM refuses the request.
        """
        from vllm.multimodal.hasher import MultiModalHasher

        key = hashlib.sha256(repr((modality, name)).encode()).digest()
        if items.get(index) is None:
            with self._lock:
                return self._digests.get(key) or name
        # Each time: other content under a remembered digest would spoil the KV of that digest.
        content = {modality: items.get_item_for_hash(index)}
        digest: str = _PREFIX + MultiModalHasher.hash_kwargs(self._algorithm, **content)
        with self._lock:
            self._digests[key] = digest
        return digest


_CONTENTS: Final[WeakKeyDictionary[Any, _Contents]] = WeakKeyDictionary()


@functools.cache
def name_media_by_content() -> None:
    """Patches the front ends of this process. Only those of engines with umbp replace names."""
    from vllm.multimodal import hasher
    from vllm.renderers.base import BaseRenderer

    intercept_class(BaseRenderer, "_process_mm_uuids", _replace_names)
    # The EXIF tag ImageID is such a name, too.
    intercept_class(hasher, "_get_image_id_bytes", lambda _plain, _image: None)


def _replace_names(
    plain: Callable[..., Mapping[str, Sequence[str | None]]],
    renderer: Any,
    /,
    mm_data: Any,
    mm_data_items: Any,
    *args: Any,
    **kwargs: Any,
) -> Mapping[str, Sequence[str | None]]:
    names, config = plain(renderer, mm_data, mm_data_items, *args, **kwargs), renderer.config
    has_umbp = any(one.is_ours for one in listed_connectors(config.kv_transfer_config))
    # An encoder in another engine has stored its outputs under the client's names.
    if not (names and has_umbp) or config.ec_transfer_config is not None:
        return names
    algorithm = config.model_config.get_multimodal_config().mm_hasher_algorithm
    contents = _CONTENTS.setdefault(renderer, _Contents(algorithm))
    return {
        modality: [
            None if name is None else contents.digest(modality, name, items, index)
            for index, name in enumerate(names[modality])
        ]
        for modality, items in mm_data_items.items()
        if modality in names
    }
