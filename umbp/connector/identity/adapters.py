# SPDX-License-Identifier: Apache-2.0
"""Puts the content of LoRA adapters into the names of KV and of image embeddings.

vLLM's own names cover only an adapter's name and path. umbp has one rule: **the result of a step
counts for a request only if its name stands for what the workers had loaded in that step.**
Otherwise the request starts again, and ``scheduler.invalidation`` drops its KV.

So any name is safe, and a wrong one costs a step. A request without KV gets the name of what the
workers have. If vLLM will load the adapter first, the scheduler guesses from its files.
"""

import logging
import secrets
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, wait
from typing import Any, Final, NamedTuple

import attrs

from umbp.connector.identity.adapter_files import AdapterFiles
from umbp.connector.identity.loaded_adapters import Loaded, LoadedAdapters
from umbp.connector.metadata import LoadedAdapter
from umbp.connector.vllm_compat import lora
from umbp.fsm.steps import Steps
from umbp.utils.threads import DaemonExecutor

logger = logging.getLogger(__name__)

_WAIT_S: Final = 0.002
"""How long the scheduler waits for an adapter's fingerprint. At most one wait a step times out."""

_READERS: Final = 16
"""The threads that read adapters' files. Each adapter on a volume that stalls blocks one."""

_RESTARTS_MAX: Final = 3
"""How often a request may start again because its adapter has changed.

The last restart gives it random hashes, so that it ends even if the adapter changes in each step.
"""

_RENAMED_TOKENS: Final = 1 << 17
"""About how many tokens of waiting requests one step hashes again after an adapter has changed."""

_NEVER_LOADED: Final = Loaded()


class _Name(NamedTuple):
    """What identifies an adapter in block hashes and in the keys of image embeddings.

    ``content`` is the adapter's fingerprint. ``drops`` counts how often wrong KV had this content's
    name. Embeddings may be wrong, too.
    """

    content: str
    drops: int


@attrs.define(eq=False)
class Naming:
    """The fingerprint under which one request's adapter is hashed, and what it depends on.

    Attributes:
        files: The fingerprint of the adapter's files when the request came.
        held: The content that the workers had then, if any.
        first_step: The step whose report of the workers' adapters the request waits for.
        last_step: The last step in which the request computes.
        is_private: No other request has its name, so it goes on whatever the workers load.
        is_renamed: The core may still have a lookup for an earlier name.
    """

    request: Any
    files: Future[str | None]
    held: str
    first_step: int = 0
    last_step: int = 0
    name: _Name | None = None
    restart_count: int = 0
    is_private: bool = False
    is_renamed: bool = False
    hasher: lora.AdapterHasher | None = None


class AdapterHashes:
    """Puts a fingerprint of each LoRA request's adapter, the request's *name*, into its hashes.

    ``outdated`` finds the requests that a step has computed with other weights. They must restart.

    Args:
        is_lasting: Other engines may find the KV. If not, the first adapter at each path keeps
            vLLM's hashes, which costs no time.
        is_watched: Workers report their adapters. Without this, no request is outdated.
        names_images: Adapters also compute image embeddings, so the name goes into their keys.
        resends_images: The workers get a request's images again after a preemption. If not, a
            request with named images that restarts gets a random name, and shares no KV.
    """

    def __init__(
        self,
        *,
        is_lasting: bool,
        is_watched: bool = False,
        names_images: bool = False,
        resends_images: bool = True,
    ) -> None:
        self.steps: Steps[Any] = Steps()
        self._is_lasting, self._is_watched = is_lasting, is_watched
        self._names_images, self._resends_images = names_images, resends_images
        self._loaded = LoadedAdapters()
        self._files = AdapterFiles()
        self._readers = DaemonExecutor(_READERS, "umbp-adapter")
        self._reading: dict[tuple[int, str], Future[str | None]] = {}
        self._may_wait = True
        self._has_warned = False
        self._unloaded_files: dict[int, str] = {}  # The last that a warning was about.
        self._unknown = secrets.token_hex(16)
        self._drops: Counter[tuple[str, str]] = Counter()
        self._first_at: dict[tuple[str, str], _Name] = {}
        self._namings: dict[str, Naming] = {}
        self._to_review: deque[Naming] = deque()
        # The number of each step under way, and the requests that compute in it.
        self._computing: deque[tuple[int, list[Naming]]] = deque()

    # ------------------------------------------------------------ a request

    def add(self, request: Any, *, is_idle: bool = False) -> Naming:
        """Begins to fingerprint the files of a new request's adapter. Returns the request's record.

        If the engine ``is_idle``, the request may wait one step for the workers' adapter reports.
        """
        known = self._namings.get(request.request_id)
        if known is not None and known.request is request:
            return known  # The core has forgotten an idle streaming prompt.
        loaded = self._loaded_for(request)
        held = loaded.content if loaded.is_present else ""
        naming = Naming(request, self._read(request.lora_request), held)
        self._namings[request.request_id] = naming
        if is_idle and self._is_watched and not (held and held == _result(naming.files)):
            naming.first_step = self.steps.number  # An empty step costs less than a wasted one.
        return naming

    def name(self, naming: Naming) -> None:
        """Hashes a request with its adapter's expected content, if that is known.

        Call it before vLLM searches its own cache for the request.
        """
        self._update(naming)

    def is_ready(self, naming: Naming, *, gives_up: bool) -> bool:
        """Hashes a request with its adapter's expected content. Returns whether it may start.

        It may not if its hashes have changed since vLLM searched its own cache. Unless the caller
        ``gives_up``, it also waits for the adapter's files and the workers' reports.
        """
        is_named = self._update(naming, gives_up=gives_up)
        return is_named and (naming.first_step < self.steps.oldest or gives_up)

    def was_renamed(self, naming: Naming) -> bool:
        """Returns whether a request has got another adapter fingerprint since the last call."""
        is_renamed, naming.is_renamed = naming.is_renamed, False
        return is_renamed

    def ended(self, request: Any) -> None:
        """Forgets a request. Warns if vLLM has computed it with an adapter older than its files."""
        naming, adapter = self._namings.pop(request.request_id, None), request.lora_request
        loaded, files = self._loaded_for(request), naming and _result(naming.files)
        is_kept = naming is not None and loaded.has_files and loaded.content == naming.held
        warned = self._unloaded_files.get(adapter.lora_int_id)
        if files and is_kept and files not in (loaded.content, warned):
            self._unloaded_files[adapter.lora_int_id] = files
            logger.warning(
                "the LoRA adapter with id %d has changed in %s, but vLLM computes with what it has "
                "loaded before; unload the adapter and load it, or use load_inplace",
                adapter.lora_int_id,
                adapter.lora_path,
            )

    # ------------------------------------------------------------ a step

    def begin_step(self) -> None:
        """Hashes some waiting requests again after an adapter has changed, to save each a step."""
        tokens, queue = 0, self._to_review
        while queue and tokens < _RENAMED_TOKENS:
            naming = queue[0]
            if not (naming.request.num_computed_tokens or naming.request.is_finished()):
                if naming.last_step >= self.steps.oldest:
                    return
                tokens += 0 if self._update(naming) else naming.request.num_tokens
            queue.popleft()

    def end_step(self, number: int, request_ids: Iterable[str]) -> None:
        """Records which requests compute in the step ``number``, for ``outdated``."""
        computing = [*filter(None, map(self._namings.get, request_ids))]
        for naming in computing:
            naming.last_step = number
        if computing and self._is_watched:
            self._computing.append((number, computing))
        self._has_warned = self._has_warned and bool(self._files.late())
        self._may_wait = True

    def outdated(self, step: int, reports: Sequence[LoadedAdapter]) -> list[Any]:
        """Applies the workers' ``reports`` from a step's result. Returns the requests to restart.

        The step has computed these with other adapter weights than their hashes stand for.
        """
        news = self._loaded.hear(reports, step)
        wrong = []
        while self._computing and self._computing[0][0] <= step:
            number, computing = self._computing.popleft()
            if number == step:  # All KV of a dropped step is discarded anyway.
                wrong = [
                    one for one in computing if not (one.is_private or self._is_right(one, news))
                ]
        if wrong:
            # Other requests with these names may have had hits in their KV or embeddings.
            self._drops.update({_key(one, one.name.content) for one in wrong if one.name})
            gone = set(wrong)
            for naming in wrong:
                naming.restart_count += 1
            for _, later in self._computing:
                later[:] = [one for one in later if one not in gone]
        if wrong or news:
            self._to_review = deque(self._namings.values())
        return [one.request for one in wrong]

    def give_up(self, requests: Iterable[Any]) -> None:
        """Stops checking the adapters of requests that should restart, but cannot."""
        for naming in filter(None, (self._namings.get(one.request_id) for one in requests)):
            naming.is_private = True

    def close(self) -> None:
        self._readers.shutdown(wait=False, cancel_futures=True)

    # ------------------------------------------------------------ names

    def _is_right(self, naming: Naming, news: dict[int, bool]) -> bool:
        adapter = naming.request.lora_request
        content = self._loaded.by_id.get(adapter.lora_int_id, _NEVER_LOADED).content
        name = content, self._drops.get((adapter.lora_name, content), 0)
        return naming.name == name and not news.get(adapter.lora_int_id)

    def _update(self, naming: Naming, *, gives_up: bool = False) -> bool:
        """Hashes a request without KV with the fingerprint that its adapter is expected to have.

        Returns True if its hashes need no change. With ``gives_up``, unread files cause no delay.
        """
        content = None if naming.is_private else self._expected(naming, gives_up=gives_up)
        if content is None:
            return naming.name is not None
        name = _Name(content, self._drops[_key(naming, content)])
        if name == naming.name:
            return True
        # The result of a step under way may still show that KV with its present hashes is wrong.
        if naming.last_step < self.steps.oldest:
            self._rename(naming, name)
        return False

    def _expected(self, naming: Naming, *, gives_up: bool) -> str | None:
        """Returns the fingerprint of the adapter that will probably compute a request.

        Returns None while the adapter's files are being read, unless the caller ``gives_up``.
        """
        adapter, loaded = naming.request.lora_request, self._loaded_for(naming.request)
        if loaded.is_present and not adapter.load_inplace:
            return loaded.content
        # The workers have read the files later than the scheduler, or took other tensors.
        if loaded.content and (naming.last_step or not loaded.has_files):
            return loaded.content
        if not (naming.files.done() or gives_up or self._is_late(adapter)):
            return None
        return _result(naming.files) or loaded.content or f"{self._unknown}{adapter.lora_int_id}"

    def _rename(self, naming: Naming, name: _Name) -> None:
        request, adapter = naming.request, naming.request.lora_request
        has_images = self._names_images and bool(request.mm_features)
        keeps_images = has_images and naming.last_step > 0 and not self._resends_images
        is_private, first = keeps_images or naming.restart_count >= _RESTARTS_MAX, None
        if is_private:
            name = _Name(secrets.token_hex(16), 0)
        elif not name.content.startswith(self._unknown):
            first = self._first_at.setdefault((adapter.lora_name, adapter.lora_path), name)
        if has_images and not keeps_images:
            lora.tag_images(request, "" if name == first else f"{name.content}.{name.drops}")
        is_vllms = first is not None and first.content == name.content and not self._is_lasting
        naming.name, naming.is_renamed = None, True  # An interrupt may leave half of the hashes.
        if naming.hasher is not None:
            naming.hasher.rename(request, None if is_vllms else name.content)
        elif not is_vllms or (has_images and name != first):
            naming.hasher = lora.hash_with_adapter(request, None if is_vllms else name.content)
        naming.name, naming.is_private = name, is_private

    def _loaded_for(self, request: Any) -> Loaded:
        return self._loaded.by_id.get(request.lora_request.lora_int_id, _NEVER_LOADED)

    # ------------------------------------------------------------ files

    def _read(self, adapter: Any) -> Future[str | None]:
        key = adapter.lora_int_id, adapter.lora_path
        reading = self._reading.get(key)
        if reading is None or reading.done():
            ask_hub = self._is_lasting and (reading is None or adapter.load_inplace)
            reading = self._reading[key] = self._readers.submit(
                self._files.identify, adapter, ask_hub=ask_hub
            )
        if self._may_wait:
            self._may_wait = bool(wait([reading], _WAIT_S).done)
        return reading

    def _is_late(self, adapter: Any) -> bool:
        late = self._files.late()
        is_late = len(late) == _READERS or (adapter.lora_int_id, adapter.lora_path) in late
        if is_late and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%s does not answer; umbp no longer waits for the files of LoRA adapters there",
                min(late)[1],
            )
        return is_late


def _key(naming: Naming, content: str) -> tuple[str, str]:
    return naming.request.lora_request.lora_name, content


def _result(files: Future[str | None]) -> str | None:
    return files.result() if files.done() and not files.cancelled() else None
