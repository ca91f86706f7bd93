# SPDX-License-Identifier: Apache-2.0
"""Adds umbp's connector to vLLM's registry, and umbp's log lines to vLLM's log."""

import contextlib
import copy
import json
import logging
import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from umbp.connector.advice import Launch, log_advice, writes_until_shutdown
from umbp.connector.migration.lmcache import leftover_module, leftover_name, leftover_variables
from umbp.connector.vllm_compat import check_each_engine_config
from umbp.connector.vllm_compat.embeddings import keep_choice_of_embeddings
from umbp.connector.vllm_compat.engine import (
    has_rust_frontend,
    is_one_of_several_servers,
    is_server,
    spans_nodes,
)
from umbp.connector.vllm_compat.host_engines import pass_on_host_engines
from umbp.connector.vllm_compat.listed import (
    CONNECTOR,
    NOT_OURS,
    STORE_CONNECTOR,
    listed_connectors,
)
from umbp.connector.vllm_compat.media_names import name_media_by_content
from umbp.connector.vllm_compat.nodes import before_kv_caches, promise_fingerprints
from umbp.connector.vllm_compat.prompt_ids import guard_chat_template
from umbp.connector.vllm_compat.release import why_refused
from umbp.connector.vllm_compat.running import around_each_load, on_each_worker
from umbp.errors import ConfigError, UmbpError

if TYPE_CHECKING:
    from umbp.backends.base import Backend

logger = logging.getLogger(__name__)


def register() -> None:
    """Adds the connector to vLLM's registry, and patches a vLLM that umbp does not refuse.

    vLLM calls this in each of its processes, also for engines without umbp.
    """
    with _harmless_to_other_engines("register its connector"):
        register_class(CONNECTOR, "umbp.connector")
    with _harmless_to_other_engines("patch vLLM"):
        if why_refused() is None:
            check_each_engine_config(_accept_configuration, _check_arguments)
            guard_embeddings()
            guard_chat_template()
            name_media_by_content()  # Ray Serve makes the configuration in another process.
            _patch_imported()


@contextlib.contextmanager
def _harmless_to_other_engines(action: str) -> Iterator[None]:
    """Turns any exception into a warning that umbp cannot do ``action``.

    So an engine without umbp starts on a changed vLLM. ``check_hooks`` later refuses one with umbp.
    """
    try:
        yield
    except Exception as error:
        logger.warning(
            "umbp cannot %s, which matters only to an engine with umbp: %r", action, error
        )


def _patch_imported(vllm_config: Any = None) -> None:
    """Patches vLLM's workers and its engine, which vLLM may import only after its plugins."""
    before_kv_caches(_compare_ranks, imports=spans_nodes(vllm_config))
    on_each_worker(_watch_loads)


def guard_embeddings() -> None:
    """Patches vLLM so that it does not turn ``enable_mm_embeds`` on for umbp's connector.

    If another connector may need the setting, vLLM still turns it on, and umbp warns.
    """
    keep_choice_of_embeddings(_warn_of_embeddings)


def _warn_of_embeddings(transfer: object) -> None:
    log_with_vllm()
    logger.warning(
        "vLLM has turned enable_mm_embeds on, which %s may need: clients can now send "
        "embeddings, and a wrong one can crash the engine; admit only trusted clients",
        " or ".join(one.name for one in listed_connectors(transfer) if not one.is_ours),
    )


def _compare_ranks(transfers: Sequence[object]) -> None:
    if any(map(_our_options, transfers)):
        from umbp.connector.start.ranks import compare_ranks  # Only engines with umbp pay for this.

        log_with_vllm()
        compare_ranks(transfers)


def _check_arguments(engine_args: Any) -> None:
    """Warns of vLLM's flags that work against umbp, and of leftover settings of LMCache.

    Raises ``ConfigError`` if umbp's connector has a name or a module path that cannot work.
    """
    transfer = getattr(engine_args, "kv_transfer_config", None)
    _refuse_store_connector(transfer)
    ours = _our_options(transfer)
    if not ours:
        if advice := leftover_name(transfer):
            log_with_vllm()
            logger.warning("%s", advice)
        return
    from umbp.machine.rocm import is_rocm  # Only engines with umbp pay for this.

    log_with_vllm()
    if (size := engine_args.kv_offloading_size) is not None:
        # No other flag matters without umbp.
        backend = engine_args.kv_offloading_backend
        log_advice(Launch(offloading_gib=size, offloading_backend=backend))
        return
    if advice := leftover_module(transfer):
        raise ConfigError(str(advice))  # vLLM would end with an error of the import.
    log_advice(
        Launch(
            environment=os.environ,
            lmcache_variables=leftover_variables(transfer, os.environ),
            is_server=is_server(engine_args),
            is_rocm=is_rocm(),
            has_disk=any(writes_until_shutdown(*one) for one in _backends(ours)),
            has_shutdown_timeout=bool(engine_args.shutdown_timeout),
            logs_stats=not engine_args.disable_log_stats,
            has_rust_frontend=has_rust_frontend(),
        )
    )


def _refuse_store_connector(transfer: Any) -> None:
    """Raises ``ConfigError`` for the name ``UMBPStoreConnector`` where it can only mean umbp."""
    for one in listed_connectors(transfer):
        if one.name == STORE_CONNECTOR:
            from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

            is_known = one.name in KVConnectorFactory._registry
            if one.module.partition(".")[0] == "umbp" if one.module else not is_known:
                raise ConfigError(NOT_OURS)


def _our_options(transfer: Any) -> list[dict[str, Any]]:
    """Returns the options of each connector of umbp, also of those in a ``MultiConnector``."""
    return [one.options for one in listed_connectors(transfer) if one.is_ours]


def _accept_configuration(vllm_config: Any) -> None:
    listed = listed_connectors(vllm_config.kv_transfer_config)
    if any(one.name == STORE_CONNECTOR for one in listed):
        log_with_vllm()
        logger.warning("%s", NOT_OURS)
    _check_configuration(vllm_config)
    if _our_options(vllm_config.kv_transfer_config):
        pass_on_host_engines(vllm_config)


def _check_configuration(vllm_config: Any, outer_extra: dict[str, Any] | None = None) -> None:
    """Raises an error if umbp's connector is configured but cannot work. Warns of mistakes.

    It also patches the parts of vLLM that are imported by now. ``outer_extra`` has the options of
    an enclosing ``MultiConnector``, where umbp's own get a warning.
    """
    with _harmless_to_other_engines("patch vLLM"):
        _patch_imported(vllm_config)
    transfer = vllm_config.kv_transfer_config
    if transfer is not None and transfer.kv_connector == "MultiConnector":
        extra = transfer.kv_connector_extra_config
        for listed in extra.get("connectors") or ():
            if listed.get("kv_connector") == CONNECTOR:
                own = copy.copy(vllm_config)
                own.kv_transfer_config = type(transfer)(**listed)
                _check_configuration(own, extra)
    if transfer is None or transfer.kv_connector != CONNECTOR:
        return
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    connector: Any = KVConnectorFactory.get_connector_class(transfer)
    guard_chat_template(imports=True)
    name_media_by_content(imports=True)
    _log_own_names(vllm_config)
    from umbp.connector.start.config import options_beside_connectors
    from umbp.connector.start.host_pools import warn_of_gpu_tables
    from umbp.connector.start.private_pools import private_pools

    config = connector.check_engine(vllm_config)
    # The process that starts several API servers has said it already.
    if not is_one_of_several_servers(vllm_config.parallel_config):
        raw = transfer.kv_connector_extra_config or {}
        log_advice(Launch(private_pools=private_pools(vllm_config, raw, os.environ)))
        warn_of_gpu_tables(config, vllm_config)
    log_advice(
        Launch(
            role=transfer.kv_role,
            is_lasting=config.backend.is_lasting(config.backend_options),
            stray_options=options_beside_connectors(outer_extra or {}, config.backend),
        )
    )


def _log_own_names(vllm_config: Any) -> None:
    """Logs options of vLLM's connectors in umbp's names, and warns of what umbp does otherwise."""
    from umbp.connector.start.config import own_options

    raw = vllm_config.kv_transfer_config.kv_connector_extra_config or {}
    own = own_options(raw, rank_count=vllm_config.parallel_config.world_size)
    log_with_vllm()
    if own.is_translated:
        shown = json.dumps(own.shown_options, default=str)
        logger.info("in umbp's own names, kv_connector_extra_config is %s", shown)
    for what, advice in own.differences:
        logger.warning("%s; %s", what, advice or "delete it")


def _watch_loads(vllm_config: Any) -> None:
    if _has_lasting_pool(vllm_config.kv_transfer_config):
        around_each_load(_watch_load)


def _watch_load(vllm_config: Any, model: Any) -> contextlib.AbstractContextManager[None]:
    from umbp.connector.identity.weights import loading

    if not _has_lasting_pool(vllm_config.kv_transfer_config):
        return contextlib.nullcontext()
    promise_fingerprints(vllm_config)
    return loading(model)


def _has_lasting_pool(transfer: Any) -> bool:
    """Returns whether other engines may find KV that umbp stores, also in a ``MultiConnector``."""
    ours = _backends(_our_options(transfer))
    return any(backend.is_lasting(options) for backend, options in ours)


def _backends(extras: list[dict[str, Any]]) -> Iterator[tuple["type[Backend]", Any]]:
    """Yields the backend of each connector, and the backend's options."""
    for extra in extras:
        from umbp.connector.start.config import read_options  # Only engines with umbp pay for this.

        # umbp reports wrong options later.
        with contextlib.suppress(UmbpError):
            yield read_options(extra)[1:]


def register_class(name: str, module: str) -> None:
    """Registers a connector's class, unless vLLM already has a connector with this name."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    if name not in KVConnectorFactory._registry:
        KVConnectorFactory.register_connector(name, module, name)


class _VllmLog(logging.Handler):
    """Passes umbp's log records to vLLM's logger."""

    def emit(self, record: logging.LogRecord) -> None:
        """Passes on a record. In the log line, the module's path replaces the file name."""
        record.filename = record.name.replace(".", "/") + ".py"
        logging.getLogger("vllm").handle(record)


def log_with_vllm() -> None:
    """Writes umbp's log lines in vLLM's format and at vLLM's log level.

    Does nothing if vLLM has not configured its logger, or if the user has configured umbp's logger.
    """
    ours, theirs = logging.getLogger("umbp"), logging.getLogger("vllm")
    if theirs.handlers and not (ours.handlers or ours.level):
        ours.addHandler(_VllmLog())
        ours.setLevel(theirs.getEffectiveLevel())
        ours.propagate = False


def warn_without_plugin() -> None:
    """Logs one line if vLLM has found the connector by its module, and has not run ``register``."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    if CONNECTOR not in KVConnectorFactory._registry:
        logger.warning(
            "vLLM has not loaded umbp's plugin, so umbp does not compare the options of nodes or "
            "warn of those that it ignores, and vLLM may turn enable_mm_embeds on; install umbp "
            "with pip, and add umbp to VLLM_PLUGINS if that is set"
        )
