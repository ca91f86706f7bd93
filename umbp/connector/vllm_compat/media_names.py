# SPDX-License-Identifier: Apache-2.0
"""Makes vLLM's front end hash images, videos and sounds by their content, and vouch for that.

vLLM hashes a ``uuid`` in place of the content, so it needs names that are unique while its own
caches last. umbp's pools last longer, and several engines share them. The engine cannot tell a name
from a digest, so the front end marks each digest that it has made, and the engine trusts no other.
"""

import contextlib
import functools
import hashlib
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary

from umbp.connector.vllm_compat.listed import listed_connectors
from umbp.connector.vllm_compat.patching import intercept_class

MARK: Final = ":umbp-digest"
"""Follows a digest in an item's identifier, until the item has reached the scheduler."""

_PREFIX: Final = "umbp-"
"""Begins a digest that has replaced a ``uuid``. Stored KV depends on it."""
_NAMES_MAX: Final = 1 << 18
"""How many names a front end remembers, in about 250 bytes each."""
_DIGESTS_MAX: Final = 1 << 16
"""How many items may be between their rendering and their request, in about 250 bytes each."""

_has_no_names: Final = ContextVar("has_no_names", default=False)
"""Whether all items of the prompt that this thread is rendering are hashed by their content."""


def is_marked(item: Any) -> bool:
    """Returns whether a front end with umbp has hashed a request's item by its content.

    No client's name can look like that, because it would also be the item's ``mm_hash``.
    """
    return item.mm_hash is not None and bool(item.identifier.endswith(item.mm_hash + MARK))


class _Digests:
    """The latest digests that this process has made.

    It knows the very objects. An equal text from a client may come with other data.
    """

    def __init__(self) -> None:
        self._by_id: OrderedDict[int, str] = OrderedDict()
        self._lock = threading.Lock()

    def add(self, digests: Iterable[str]) -> None:
        with self._lock:
            self._by_id.update((id(one), one) for one in digests)
            while len(self._by_id) > _DIGESTS_MAX:
                self._by_id.popitem(last=False)

    def __contains__(self, media_hash: str) -> bool:
        with self._lock:
            return id(media_hash) in self._by_id


class _Contents:
    """The digest of the content that one front end has last seen under each name."""

    def __init__(self, algorithm: str) -> None:
        from vllm.utils.cache import LRUCache

        self._algorithm = algorithm
        self._digests: LRUCache[bytes, str] = LRUCache(_NAMES_MAX)
        self._lock = threading.Lock()

    def digest(self, modality: str, name: str, items: Any, index: int) -> str | None:
        """Returns the digest of an item. One without data has that of its name's last content.

        Returns None for an unknown name without data.
        """
        from vllm.multimodal.hasher import MultiModalHasher

        key = hashlib.sha256(repr((modality, name)).encode()).digest()
        if items.get(index) is None:
            with self._lock:
                known: str | None = self._digests.get(key)
            return known
        # Each time: other content under a remembered digest would spoil the KV of that digest.
        content = {modality: items.get_item_for_hash(index)}
        digest: str = _PREFIX + MultiModalHasher.hash_kwargs(self._algorithm, **content)
        with self._lock:
            self._digests[key] = digest
        return digest


_CONTENTS: Final[WeakKeyDictionary[Any, _Contents]] = WeakKeyDictionary()
_DIGESTS: Final = _Digests()


def name_media_by_content(*, imports: bool = False) -> None:
    """Patches the front ends of this process. Only those of engines with umbp replace names.

    Without ``imports``, it patches only a process that has imported vLLM's renderers.
    """
    if imports or "vllm.renderers.base" in sys.modules:
        _patch_front_ends()


@functools.cache
def _patch_front_ends() -> None:
    from vllm.renderers.base import BaseRenderer
    from vllm.renderers.hf import HfRenderer
    from vllm.v1.engine.input_processor import InputProcessor

    # This runs in engines without umbp, too. ``check_hooks`` refuses the others.
    with contextlib.suppress(AttributeError):
        intercept_class(BaseRenderer, "_process_mm_uuids", _replace_names)
        intercept_class(BaseRenderer, "_process_multimodal", _note_digests)
        intercept_class(InputProcessor, "_get_mm_identifier", _mark)
        intercept_class(HfRenderer, "_apply_prompt_embeds_to_engine_input", _note_embeddings)


@functools.cache
def _ignore_exif_ids() -> None:
    """Makes vLLM ignore the EXIF tag ImageID, which is a name, too."""
    from vllm.multimodal import hasher

    intercept_class(hasher, "_get_image_id_bytes", lambda _plain, _image: None)


def _has_umbp(vllm_config: Any) -> bool:
    return any(one.is_ours for one in listed_connectors(vllm_config.kv_transfer_config))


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
    if not _has_umbp(config):
        return names
    _ignore_exif_ids()
    algorithm = config.model_config.get_multimodal_config().mm_hasher_algorithm
    contents = _CONTENTS.setdefault(renderer, _Contents(algorithm))
    # An encoder in another engine has stored its outputs under the client's names.
    may_replace, has_no_names = config.ec_transfer_config is None, True
    replaced = {modality: list(names[modality]) for modality in mm_data_items if modality in names}
    for modality, row in replaced.items():
        for index, name in enumerate(row):
            if name is not None:
                items = mm_data_items[modality]
                digest = contents.digest(modality, name, items, index) if may_replace else None
                row[index], has_no_names = digest or name, has_no_names and digest is not None
    _has_no_names.set(has_no_names)
    return replaced


def _note_digests(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Renders a prompt. Its hashes count as digests only if none of its items has kept a name.

    A model may reorder the hashes, or derive one from another.
    """
    _has_no_names.set(False)
    rendered = plain(*args, **kwargs)
    if _has_no_names.get():
        _DIGESTS.add(one for row in rendered["mm_hashes"].values() for one in row)
    return rendered


def _note_embeddings(
    plain: Callable[..., Any], renderer: Any, /, engine_input: Any, *args: Any, **kwargs: Any
) -> Any:
    """Adds a chat's embeddings to its prompt. They have no names."""
    result = plain(renderer, engine_input, *args, **kwargs)
    if _has_umbp(renderer.config):
        _DIGESTS.add(engine_input["mm_hashes"].get("prompt_embeds", ()))
    return result


def _mark(
    plain: Callable[..., str], processor: Any, /, mm_hash: str, *args: Any, **kwargs: Any
) -> str:
    identifier = plain(processor, mm_hash, *args, **kwargs)
    is_digest = mm_hash in _DIGESTS and _has_umbp(processor.vllm_config)
    return identifier + MARK if is_digest else identifier
