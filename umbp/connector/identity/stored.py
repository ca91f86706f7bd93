# SPDX-License-Identifier: Apache-2.0
"""Compares an engine with the KV on its disk, and finds what earlier releases have left for it.

An engine stores only under its own namespace, the digest of its manifest. With the option
``disk_adopt``, it also restores from the namespaces that earlier releases gave an equal engine.
``earlier`` has those since 0.10. Until 0.9, each launcher had its own *spelled* manifest (see
``launchers``), and until 0.14 each role. umbp 0.2 described the settings differently.

A *label* is the manifest that the disk keeps for a namespace. It has a *tag*, a short hash, in
place of each value that may be a credential (see ``hiding``).
"""

import contextlib
import copy
import hashlib
import logging
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from umbp import __version__
from umbp.backends.base import StoredNamespace
from umbp.backends.cache.disk.formats import UNKNOWN_RELEASE, WRITERS
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.servers import store_url
from umbp.backends.shared_epoch import SharedEpoch
from umbp.connector.identity.earlier import HOW_TO_ADOPT, as_of_0_14, as_of_0_15, is_earlier
from umbp.connector.identity.fields import differences, name_differences
from umbp.connector.identity.hiding import comparable, filled, hidden
from umbp.connector.identity.launchers import as_spelled_in, common
from umbp.connector.identity.namespace import digest, model_parts
from umbp.connector.identity.settings import earlier_settings
from umbp.connector.start.config import ConnectorConfig
from umbp.keys import NAMESPACE_BYTES, in_other_epoch
from umbp.options import format_size

logger = logging.getLogger(__name__)

_EARLIER_MAX: Final = 5
"""The most earlier namespaces that an engine serves. Each slows the lookup of a missing block."""

_RENAMED: Final = {"renamed": True}
"""Marks a manifest on disk that replaces one of umbp 0.2: an equal engine has computed this KV.

That of 0.2 may have a ``max_model_len`` that vLLM fitted to free memory, so a later start
might not prove the match again.
"""

_DIGEST: Final = "digest"
"""The field in which a manifest on disk that has hidden values keeps its digest with all values.

The manifest lacks this field if that digest is its namespace.
"""

_OF_ROLE: Final = ("enable_mm_embeds", "allow_missing_mm_embeddings")

_IN_URL: Final = re.compile(r"(?<=://)[^/]*@|\?.*=.*")
"""The parts of a model's address that hold credentials."""

_UNORDERED: Final = re.compile(
    r"other_ranks|(other_ranks\.\d+\.)?settings\.quant_config\."
    r"(modules_to_not_convert|modules_in_block_to_quantize)(\.\d+)?"
)
"""The fields that umbp 0.2 has recorded in random order, and that a comparison ignores.

The names of the weights have the same information.
"""

# How umbp 0.1 sampled weight files. The keys of existing disks depend on it, so never change it.
_SAMPLED_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
_SAMPLE_BYTES: Final = 1 << 16
_SAMPLES: Final = 8


class _Match(NamedTuple):
    """A namespace on disk whose KV an equal engine has computed, or may have computed.

    ``spelled`` is that engine's manifest as umbp 0.9 would write it. Unless the match
    ``is_proven``, its release did not record all weights and settings.
    """

    kv: StoredNamespace
    spelled: dict[str, Any]
    is_proven: bool


class Survey(NamedTuple):
    """What an engine has found on its disk. ``Identity`` explains the fields."""

    earlier: tuple[bytes, ...] = ()
    summary: str = ""
    unadopted_bytes: int = 0


def survey_disk(
    config: ConnectorConfig,
    manifest: dict[str, Any],
    configured: dict[str, Any],
    vllm_config: Any,
    spelled: dict[str, Any] | None = None,
) -> Survey:
    """Finds the namespaces on disk under which earlier releases stored this engine's KV.

    It also writes the engine's manifest to the disk, and those of the namespaces that it adopts,
    and hides credentials in those of earlier releases.

    ``configured`` is from ``namespace.manifest``. ``spelled`` is the manifest that umbp 0.9 would
    give this engine, if it differs from ``manifest``.
    """
    stored = config.backend.list_kv_on_disk(config.backend_options, config.dp_index)
    is_adopted = config.options.disk_adopt
    if stored is None:
        _advise([], is_adopted=is_adopted)
        return _of_store(config, manifest, vllm_config)
    own, spelled = digest(manifest), spelled or manifest
    others = sorted(
        (one for one in stored if one.namespace != own), key=lambda one: -one.size_bytes
    )
    candidates = [one for one in others if is_earlier(one.manifest or {})]
    matches = _of_this_engine(candidates, manifest, spelled, configured, vllm_config)
    _advise(matches, is_adopted=is_adopted)
    # The KV of this engine's own launcher comes first, so that ``_EARLIER_MAX`` drops other KV.
    nearest = as_of_0_14(manifest), as_of_0_14(spelled)
    served = sorted(
        matches if is_adopted else (),
        key=lambda one: (as_of_0_14(one.spelled) not in nearest, one.is_proven),
    )
    # A new label ties adopted KV to these weights, in case ``disk_adopt`` stays set for others.
    labels = {
        one.kv.namespace: one.spelled | (_RENAMED if one.is_proven else {})
        for one in served
        if one.kv.namespace != digest(one.spelled)
    }
    earlier = _with_epochs(config, manifest, served)[:_EARLIER_MAX]
    model = vllm_config.model_config
    name = model.model_weights or model.model
    # Hide the values that earlier releases wrote, also for engines that never start again.
    written = {
        one.namespace: (one.manifest, getattr(one, "model", ""))
        for one in others
        if one.manifest and hidden(one.manifest) != one.manifest
    }
    written |= {namespace: (label, name) for namespace, label in (labels | {own: manifest}).items()}
    lacks_label = any(one.namespace == own and not one.manifest for one in stored)
    writers = {WRITERS: [UNKNOWN_RELEASE] * lacks_label + [__version__]}
    for namespace, (label, source) in written.items():
        config.backend.label_kv_on_disk(
            config.backend_options,
            namespace,
            _as_written(label, namespace) | (writers if namespace == own else {}),
            _IN_URL.sub("", source),
        )
    namespaces = {own, *(one[:NAMESPACE_BYTES] for one in earlier)}
    unadopted = 0 if is_adopted else sum(one.kv.size_bytes for one in matches)
    return Survey(earlier, f"; {_usable(stored, namespaces, manifest, unadopted)}", unadopted)


def _of_store(config: ConnectorConfig, manifest: dict[str, Any], vllm_config: Any) -> Survey:
    """Labels the engine's namespace in its store, if any. It lists none, as that may hang."""
    options, model = config.backend_options, vllm_config.model_config
    if not (url := store_url(config.backend, options)):
        return Survey()
    own, name = digest(manifest), _IN_URL.sub("", model.model_weights or model.model)
    config.backend.label_kv_on_disk(options, own, _as_written(manifest, own), name)
    return Survey(summary=f"; shares KV through {StoreUrl.parse(url)}")


def _with_epochs(
    config: ConnectorConfig, manifest: dict[str, Any], served: Sequence[_Match]
) -> tuple[bytes, ...]:
    """Returns the namespaces of ``served``, each tied to its epoch by ``in_other_epoch``.

    A reset since 0.10 has also ended the engine's namespaces of all releases before, so these are
    left out. One until 0.9 has reached only its launcher's KV.
    """
    followed = {one.kv.namespace: digest(one.spelled) for one in served}
    source = config.backend.open_epoch(config.backend_options) if served else None
    if type(source) is not SharedEpoch:
        return tuple(followed)
    own, of_0_14 = digest(manifest), digest(as_of_0_14(manifest))
    # The disk lists a namespace only if it has KV from after its last reset.
    labels = [{"fixes": 1}, manifest, manifest | {"fixes": 1}, *(one.spelled for one in served)]
    of_0_15 = {digest(as_of_0_15(manifest, one)) for one in labels} - {of_0_14}
    with contextlib.closing(source):
        left = set(source.epochs_to_serve(of_0_14, followed.values())) - of_0_15
        for one in of_0_15:
            left &= source.epochs_to_serve(one, left).keys()
        epochs = source.epochs_to_serve(own, left | of_0_15)
    return tuple(
        in_other_epoch(namespace, epochs[heir], epochs[own])
        for namespace, heir in followed.items()
        if heir in epochs
    )


def _as_written(label: dict[str, Any], namespace: bytes) -> dict[str, Any]:
    """Returns a manifest as it goes to disk, with possible credentials hidden.

    If any are, it adds the digest with all values, unless that digest is ``namespace``.
    """
    shown, whole = hidden(label), digest(label)
    return shown if shown == label or whole == namespace else {_DIGEST: whole.hex()} | shown


def _as_meant(stored: StoredNamespace, *ours: dict[str, Any]) -> dict[str, Any]:
    """Returns a namespace's manifest on disk, with its hidden values taken from one of ``ours``.

    The recorded digest must prove these values right. Otherwise, they stay hidden.
    """
    label = stored.manifest or {}
    fields = {name: one for name, one in label.items() if name not in (_DIGEST, WRITERS)}
    wanted = label.get(_DIGEST, stored.namespace.hex())
    guesses = (filled(fields, one) for one in ours)
    return next((one for one in guesses if digest(one).hex() == wanted), label)


def _of_this_engine(
    stored: Sequence[StoredNamespace],
    manifest: dict[str, Any],
    spelled: dict[str, Any],
    configured: dict[str, Any],
    vllm_config: Any,
) -> list[_Match]:
    """Returns a match for each namespace in ``stored`` that is, or may be, of an equal engine."""
    if not stored:
        return []
    of_0_1, settings_of_0_2 = (
        earlier_namespace(configured, vllm_config),
        earlier_settings(vllm_config),
    )
    matches = []
    for one in stored:
        label = one.manifest or {}
        forms = as_of_0_15(manifest, label), as_of_0_15(spelled, label)
        common_, spelled_, of_0_2 = (
            _in_role_of(label, ours) for ours in (*forms, {"settings": settings_of_0_2})
        )
        guesses = spelled_, as_spelled_in(label, common_, spelled_), common_
        tried = (_match(one, ours, of_0_2["settings"], of_0_1) for ours in guesses if ours)
        if match := next(filter(None, tried), None):
            matches.append(match)
    return matches


def _in_role_of(label: dict[str, Any], manifest: dict[str, Any]) -> dict[str, Any]:
    """Returns ``manifest`` with the flags of ``label`` that vLLM derives from ``kv_role``."""

    def media(one: dict[str, Any]) -> Any:
        return one.get("settings", {}).get("model_config", {}).get("multimodal_config")

    if media(label) and media(manifest):
        manifest = copy.deepcopy(manifest)
        media(manifest).update({name: media(label).get(name) for name in _OF_ROLE})
    return manifest


def _match(
    kv: StoredNamespace, spelled: dict[str, Any], settings_of_0_2: dict[str, Any], of_0_1: bytes
) -> _Match | None:
    """Returns whether the KV of a namespace is provably or only probably this engine's, or None.

    None means that the engines differ. ``spelled`` is this engine's manifest in umbp 0.9,
    ``settings_of_0_2`` its settings in 0.2, and ``of_0_1`` its namespace in 0.1.
    """
    of_0_2 = spelled | {"settings": settings_of_0_2}
    label = _as_meant(kv, spelled, of_0_2)
    differing = [path for path in differences(of_0_2, label) if not _UNORDERED.fullmatch(path)]
    # umbp 0.2 did not hash the model's files for a weight that stays in them.
    unhashed = spelled["weights"].keys() - label.get("weights", {}).keys()
    unrecorded = {f"weights.{name}" for name in unhashed if name.startswith("files of ")}
    # A label whose digest is not the namespace comes from ``disk_adopt``, unless it is renamed.
    is_named = digest(label) == kv.namespace and (label == spelled or not differing)
    if is_named or label == spelled | _RENAMED:
        return _Match(kv, spelled, is_proven=True)
    is_likely = label == spelled or unrecorded.issuperset(differing)
    if is_likely or (not label and kv.namespace == of_0_1):
        return _Match(kv, spelled, is_proven=False)
    return None


def _advise(matches: Sequence[_Match], *, is_adopted: bool) -> None:
    size = format_size(sum(one.kv.size_bytes for one in matches))
    doubt = "which may have stored the KV of a plugin or a program under this engine's name"
    if not all(one.is_proven for one in matches):
        doubt += ", and did not record whether all weights and settings were the same"
    if matches and is_adopted:
        logger.warning(
            "option disk_adopt is true: serving %s of KV from an umbp before 0.16, %s", size, doubt
        )
    elif matches:
        logger.warning(
            "%s of KV on disk is a miss: it is from an umbp before 0.16, %s; %s",
            size,
            doubt,
            HOW_TO_ADOPT,
        )
    elif is_adopted:
        logger.info("option disk_adopt has no effect: no KV on disk needs it for this engine")


def _usable(
    stored: Sequence[StoredNamespace],
    served: Collection[bytes],
    manifest: dict[str, Any],
    unadopted_bytes: int,
) -> str:
    """Returns the start line's text on how much KV on disk the engine can use, or why none."""
    if not stored:
        return "no KV on disk yet"
    total = format_size(sum(one.size_bytes for one in stored))
    if usable := sum(one.size_bytes for one in stored if one.namespace in served):
        return f"can use {format_size(usable)} of {total} on disk"
    if unadopted_bytes:
        return f"can use none of {total} on disk without option disk_adopt"
    others = [shown_differences(manifest, one.manifest) for one in stored if one.manifest]
    nearest = min(others, key=lambda paths: ("vllm" in paths, len(paths)), default=None)
    if not nearest:
        return f"can use none of {total} on disk, which is from umbp 0.1 or has lost its manifest"
    shown = name_differences(nearest, "on disk")
    return f"can use none of {total} on disk, which differs in {shown}"


def while_held(summary: str) -> str:
    """Returns the start line's text on the disk as it must read while another engine has that."""
    later = summary.replace("; can use ", "; will get ")
    return f"{later}; another engine holds the disk, so this one restores nothing from it yet"


def shown_differences(
    manifest: dict[str, Any], label: dict[str, Any]
) -> dict[str, tuple[str, str]]:
    """Returns both values of each field in which ``label``, a manifest on disk, differs.

    The values of unknown settings are hidden.
    """
    if is_earlier(label):
        manifest = as_of_0_15(manifest, label)
    overrides = _RENAMED | {_DIGEST: "", WRITERS: ""}
    shown = differences(*comparable(manifest | overrides, common(label) | overrides))
    # If no guess has matched a tag, a harmless variable is all that hides the KV.
    return shown or differences(*comparable(manifest | overrides, label | overrides))


def earlier_namespace(configured: dict[str, Any], vllm_config: Any) -> bytes:
    """Returns the namespace that umbp 0.1 gave this engine."""
    manifest = copy.deepcopy(configured)
    for part, model in model_parts(manifest, vllm_config).values():
        part["weights"] = _sampled_digest(Path(model.model))
    return digest(manifest)


def _sampled_digest(folder: Path) -> str:
    """Returns umbp 0.1's fingerprint of a folder's weight files, which reads only samples."""
    if not folder.is_dir():
        return ""
    sampled = hashlib.sha256()
    for file in sorted(one for one in folder.iterdir() if one.suffix in _SAMPLED_SUFFIXES):
        size = file.stat().st_size
        sampled.update(f"{file.name}:{size};".encode())
        step = max(_SAMPLE_BYTES, size // _SAMPLES)
        with file.open("rb") as stream:
            for offset in (*range(0, size, step), max(0, size - _SAMPLE_BYTES)):
                stream.seek(offset)
                sampled.update(stream.read(_SAMPLE_BYTES))
    return sampled.hexdigest()[:32]
