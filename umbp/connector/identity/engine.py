# SPDX-License-Identifier: Apache-2.0
"""Makes the manifest of an engine whose KV other engines may find.

Each worker describes what it has loaded. The workers exchange their descriptions, because the KV of
one rank depends on the weights of all. ``handshake`` tells the scheduler.
"""

import copy
import hashlib
import logging
import re
import secrets
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final

import attrs

from umbp.backends.sharing.place import PlacesPools
from umbp.connector.identity import foreign, layers, settings
from umbp.connector.identity.attributes import Parts, parts_of
from umbp.connector.identity.earlier import FIXES
from umbp.connector.identity.fields import differences
from umbp.connector.identity.hiding import hidden
from umbp.connector.identity.launchers import common
from umbp.connector.identity.libraries import active_plugins
from umbp.connector.identity.namespace import digest, model_parts, weights_digest
from umbp.connector.identity.other_pools import OwnPool
from umbp.connector.identity.stored import Survey, survey_disk
from umbp.connector.identity.weights import Weights, read_weights
from umbp.connector.start.config import ConnectorConfig
from umbp.connector.vllm_compat import nodes, running
from umbp.connector.vllm_compat.engine import lists_auxiliary_objects
from umbp.keys import KeySpace

logger = logging.getLogger(__name__)

FORMAT_VERSION: Final = 2
"""The version of the format of keys and objects. Increase it if that format changes."""

_NUMBER: Final = re.compile(r"(?<=\.)\d+(?=\.)")

_FILE_LOADERS: Final = re.compile(
    r"auto|hf|pt|mistral|(fast)?safetensors|instanttensor|runai_streamer(_sharded)?|sharded_state"
    r"|gguf|bitsandbytes|dummy"
)
"""The load formats that read only the model's files. Others may copy a peer, a cache or a file."""


@attrs.frozen
class Identity:
    """An engine's manifest, which lists all that affects its KV, and the keys that follow from it.

    Attributes:
        manifest: Without the values of unknown settings, so its digest may not be the namespace.
        summary: Text on the namespace and the disk, for the log line at the engine's start.
        earlier: Namespaces under which earlier releases have left this engine's KV on disk.
            See ``umbp.keys.in_other_epoch``.
        unadopted_bytes: How much of their KV only lacks the option ``disk_adopt``.
        pool: Only on the first rank of an engine with backend ``shared``.
    """

    manifest: dict[str, Any]
    keyspace: KeySpace
    summary: str = ""
    earlier: tuple[bytes, ...] = ()
    unadopted_bytes: int = 0
    pool: OwnPool | None = attrs.field(default=None, eq=False)


def identify_configuration(configured: dict[str, Any]) -> Identity:
    """Returns an identity from rank 0's ``configured`` manifest alone, without the weights.

    That is enough for a private pool. Every rank must call this, because a model may edit each
    rank's configuration differently.
    """
    if running.calling_worker() is not None:
        configured = running.gather(configured)[0]
    return Identity(configured, KeySpace(digest(configured)))


def identify_worker(
    config: ConnectorConfig, configured: dict[str, Any], vllm_config: Any, worker: Any
) -> Identity:
    """Returns the engine's identity, from the weights, settings and platform of all ranks.

    It also labels the KV on disk, and finds what earlier releases left there. Every rank must call
    this. ``configured`` is from ``namespace.manifest``. Without vLLM's ``worker``, the model's
    files stand for its weights.
    """
    begun_s = time.monotonic()
    parallel = vllm_config.parallel_config
    models = {} if worker is None else running.loaded_models(worker)
    parts, take_turns = parts_of(models), _layers_take_turns(vllm_config)
    # Elastic ranks start one after another, so they cannot exchange the fingerprints of experts.
    readable = {} if parallel.enable_elastic_ep else models
    weights = {name: read_weights(one, take_turns=take_turns) for name, one in readable.items()}
    built_length = None if worker is None else running.built_length(worker)
    own: dict[str, Any] = {
        "platform": settings.hardware(),
        "settings": settings.settings(vllm_config, built_length),
        "environment": settings.variables(),
        "attention": None if worker is None else running.attention_kernels(worker.model_runner),
        "media": settings.media(vllm_config.model_config),
        "code": settings.code(models.values()),
        "layers": layers.fingerprint(parts),
        "fixes": FIXES,
    }
    if plugins := active_plugins():
        own["plugins"] = plugins
    by_kind, unknown_weights = _weights_by_kind(configured, vllm_config, weights)
    own |= _caveats(config, vllm_config, parts if models else {}, unknown_weights)
    ranks = [(own, common(own), by_kind)]
    if worker is not None:
        across_engines = bool(shares_experts(vllm_config) and readable)
        if across_engines:
            nodes.require_promises()
        ranks = running.gather(ranks[0], across_engines=across_engines)
    spelled = _manifest(configured, vllm_config, [(one, kinds) for one, _, kinds in ranks])
    manifest = _manifest(configured, vllm_config, [(one, kinds) for _, one, kinds in ranks])
    seconds = time.monotonic() - begun_s + sum(one.load_seconds or 0 for one in weights.values())

    namespace, pool = digest(manifest), None
    found = Survey()
    if worker is None or config.topology.is_first_on_host(parallel.rank % config.rank_count):
        found = survey_disk(config, manifest, configured, vllm_config, spelled)
        # Before the next exchange, after which any rank may start the server.
        if issubclass(config.backend, PlacesPools):
            place = config.backend.place_of(config.backend_options, namespace)
            pool = OwnPool(place, namespace, hidden(manifest))
            pool.check_memory()
    earlier, on_disk, unadopted_bytes = found if worker is None else running.gather(found)[0]
    of_pool = "" if pool is None else "; a new pool" if pool.is_new else "; joins a running pool"
    summary = (
        f"{of_pool}; namespace {namespace.hex()[:12]} (fingerprint in {seconds:.2f} s){on_disk}"
    )
    return Identity(hidden(manifest), KeySpace(namespace), summary, earlier, unadopted_bytes, pool)


def moves_weights(vllm_config: Any) -> bool:
    """Returns whether vLLM puts other weights into some parameters while the engine runs."""
    parallel = vllm_config.parallel_config
    experts_move = parallel.enable_eplb or parallel.enable_elastic_ep
    return bool(experts_move or _layers_take_turns(vllm_config))


def _layers_take_turns(vllm_config: Any) -> bool:
    return bool(vllm_config.offload_config.prefetch.offload_group_size > 0)


def shares_experts(vllm_config: Any) -> bool:
    """Returns whether this engine's KV also depends on the weights of other engines."""
    is_parallel = vllm_config.parallel_config.data_parallel_size > 1
    return bool(is_parallel and vllm_config.model_config.is_moe)


def _caveats(
    config: ConnectorConfig, vllm_config: Any, parts: Parts, unknown_weights: str
) -> dict[str, Any]:
    """Returns a rank's fields for what umbp cannot identify. An ordinary engine has none.

    ``patches`` names foreign code. ``alone`` is random, so that no other engine finds the KV.
    """
    patches = foreign.patches(parts) if parts else {}
    fields: dict[str, Any] = {"patches": settings.patches(patches)} if patches else {}
    where = foreign.in_doubt(parts, patches)
    problem = unknown_weights or (
        where and f"umbp cannot know what foreign code computes in {where}"
    )
    is_unknown = problem and not config.options.key_namespace
    if is_unknown:
        logger.warning(
            "%s, so this engine shares no KV, not even with its own next start; to share it, set "
            "option key_namespace to a name for this model, and change it whenever the model does",
            problem,
        )
    # vLLM lists an object of routed experts for each block of a hit, and each start has its own.
    lists_objects = lists_auxiliary_objects(vllm_config)
    return fields | ({"alone": secrets.token_hex(16)} if is_unknown or lists_objects else {})


def _manifest(
    configured: dict[str, Any],
    vllm_config: Any,
    ranks: list[tuple[dict[str, Any], dict[str, str]]],
) -> dict[str, Any]:
    manifest = copy.deepcopy(configured)
    for part, _ in model_parts(manifest, vllm_config).values():
        # These say where the weights came from. Only the weights themselves count.
        for field in ("name", "revision", "commit", "weights"):
            del part[field]
    first = ranks[0][0]
    return manifest | {
        "format": FORMAT_VERSION,
        "vllm": running.full_version(),
        **first,
        "other_ranks": {
            f"{rank}.{path}": value
            for rank, (own, _) in enumerate(ranks)
            for path, (value, _) in differences(own, first).items()
        },
        "weights": _joined(pair for _, by_kind in ranks for pair in by_kind.items()),
    }


def _weights_by_kind(
    configured: dict[str, Any], vllm_config: Any, weights: Mapping[str, Weights]
) -> tuple[dict[str, str], str]:
    """Returns one fingerprint for each kind of tensor, such as ``layers.*.mlp.up_proj.weight``.

    If some weights of a model are unreadable in memory, it adds a fingerprint of the model's files.
    The second value says why these do not identify the weights either, or is empty.
    """
    problem = ""
    found = _joined(
        (_NUMBER.sub("*", f"{role}.{name}").removeprefix("model."), f"{name}={fingerprint}")
        for role, of_model in weights.items()
        for name, fingerprint in sorted(of_model.fingerprints.items())
    )
    for role, (_, model) in model_parts(configured, vllm_config).items():
        has_own_files = role == "model" or (
            model.model != vllm_config.model_config.model and running.is_last_pp_rank()
        )
        if role not in weights and not has_own_files:
            continue  # A drafter without weights, such as n-grams, or on another pipeline stage.
        if unread := _unread(weights.get(role), model):
            found[f"files of {role}"], doubt = _files_digest(vllm_config, model, unread)
            problem = problem or doubt
    return found, problem


def _unread(weights: Weights | None, model: Any) -> str:
    """Returns words for a message on a weight that has no fingerprint, or "" if all have one."""
    if weights is None:
        return "the weights"
    if weights.load_seconds is None and model.quantization:
        return "the quantized weights"
    return weights.unread[0] if weights.unread else ""


def _files_digest(vllm_config: Any, model: Any, unread: str) -> tuple[str, str]:
    folder = running.local_folder(model.model_weights or model.model, model.revision)
    load, found = vllm_config.load_config, ""
    draft = None if model is vllm_config.model_config else vllm_config.speculative_config
    loader = (getattr(draft, "draft_load_config", None) or load).load_format
    if folder is not None:
        logger.info("umbp cannot read %s in memory, and hashes the files in %s", unread, folder)
        found = weights_digest(folder)
    problem = f"umbp cannot read {unread} of {model.model} in memory"
    if not _FILE_LOADERS.fullmatch(loader):
        problem += f", and load_format {loader!r} may not take them from the model's files"
    else:
        problem = "" if found else f"{problem} or in local files"
    return f"{found} {load.load_format} {load.model_loader_extra_config}", problem


def _joined(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Returns, for each key, a digest of all its values in their order."""
    values: defaultdict[str, list[str]] = defaultdict(list)
    for key, value in pairs:
        values[key].append(value)
    return {
        key: hashlib.sha256("\n".join(texts).encode()).hexdigest()[:32]
        for key, texts in values.items()
    }
