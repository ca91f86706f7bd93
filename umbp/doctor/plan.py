# SPDX-License-Identifier: Apache-2.0
"""Reads the configuration that ``umbp doctor`` checks. Does not need vLLM."""

import contextlib
import tempfile
from collections.abc import Mapping
from fractions import Fraction
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.base import Backend, Footprint, HostSite, PoolSite
from umbp.backends.lookup.sockets import private_directory_of
from umbp.backends.servers import pool_settings
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.connector.migration.lmcache import steps_from_lmcache
from umbp.connector.migration.translation import Translation
from umbp.connector.start.config import ConnectorOptions, own_options, read_options
from umbp.connector.vllm_compat.listed import CONNECTOR, STORE_CONNECTOR
from umbp.doctor.config_file import ConfigFile, shown
from umbp.errors import ConfigError, UmbpError, UsageError
from umbp.model_config import UnknownSize, config_path, kv_copies, read_model, token_bytes
from umbp.utils.text import one_line

SEVERAL: Final = "MultiConnector"
"""vLLM's connector that combines several others. Its extra config lists them in ``connectors``."""

EXTRA: Final = "kv_connector_extra_config"
_TRANSFER_KEYS: Final = ("kv_connector", EXTRA)


@attrs.frozen
class Checked:
    """Valid options, and the backend that they choose."""

    options: ConnectorOptions
    backend: type[Backend]
    backend_options: Any


@attrs.frozen(kw_only=True)
class EnginePlan:
    """The configuration of an engine. If umbp's options are not valid, ``problem`` says why."""

    transfer: Mapping[str, Any] | None  # None if only umbp's options were given.
    failure_policy: str
    raw: Mapping[str, Any]  # The user's options, in umbp's own names.
    ranks: int  # Of tensor parallelism.
    hash_algorithm: str
    model: str
    checked: Checked | None
    problem: str
    kv_cache_dtype: str = "auto"
    trusts_remote_code: bool = False
    file: ConfigFile = attrs.field(factory=lambda: ConfigFile({}))
    translation: Translation = attrs.field(factory=lambda: Translation({}))
    prefill_tokens_per_s: float | None = None  # If the user has given it.
    # Several checks need the size of the model, and vLLM takes many seconds to tell it.
    sizes: list[tuple[PoolSizes, list[str]] | UnknownSize] = attrs.field(
        factory=list, init=False, eq=False, repr=False
    )

    @property
    def rank_count(self) -> int:
        """The workers of an engine, in all its pipeline stages and on all its hosts."""
        return _rank_count(self.file, self.ranks)

    @property
    def hosts(self) -> int:
        """How many hosts one engine spans. With Ray, only the running engine knows."""
        return max(self.file.count("nnodes") // self.file.count("data-parallel-size"), 1)

    @property
    def local_ranks(self) -> int:
        """The workers of one engine on this host."""
        return max(self.rank_count // self.hosts, 1)

    @property
    def local_engines(self) -> int:
        """How many data-parallel engines run on this host."""
        file = self.file
        is_single = "data-parallel-rank" in file.flags
        each = 1 if is_single else max(file.count("data-parallel-size") // file.count("nnodes"), 1)
        return file.count("data-parallel-size-local", each, least=0)

    @property
    def kv_copies(self) -> int | None:
        """How many ranks of an engine hold the same KV, or None if the model is unknown."""
        flags = ("decode-context-parallel-size", "prefill-context-parallel-size")
        if self.ranks == 1 or max(map(self.file.count, flags)) > 1:
            return 1
        with contextlib.suppress(UnknownSize):
            if self.model:
                return kv_copies(read_model(config_path(self.model))[1], self.ranks)
        return None

    @property
    def site(self) -> HostSite:
        """What this host has of the engines."""
        here = PoolSite(tuple(range(self.local_ranks)), Fraction(1, self.hosts))
        return HostSite(
            rank_count=self.rank_count,
            engine_count=max(self.local_engines, 1),
            pools=(here,) if self.hosts > 1 else (),
            kv_copies=self.kv_copies,
        )

    @property
    def utilization(self) -> float | None:
        """The value of ``--gpu-memory-utilization``, if it is given, and vLLM would take it."""
        flags = self.file.flags
        given = flags.get("gpu-memory-utilization", flags.get("device-memory-utilization"))
        with contextlib.suppress(ValueError):
            if 0 < (share := float(str(given))) <= 1:
                return share
        return None

    @property
    def footprint(self) -> Footprint:
        """What the options say that the pools take from this host."""
        return self.works.backend.footprint(self.works.backend_options, self.site)

    @property
    def backend_name(self) -> str:
        """Name of the backend, even if that backend is not installed."""
        return str(self.raw.get("backend", attrs.fields(ConnectorOptions).backend.default))

    @property
    def is_shared(self) -> bool:
        return self.works.backend.pool_in_server

    @property
    def disk_path(self) -> str:
        """The directory of the disk below the pool, or an empty string."""
        return getattr(self.pool_settings, "disk_path", None) or ""

    @property
    def store_url(self) -> str:
        """The URL of the store below the pool, or an empty string."""
        return getattr(self.pool_settings, "store_url", None) or ""

    @property
    def local_disk_bytes(self) -> int:
        """What the engines of this host may take on that disk."""
        each = getattr(self.pool_settings, "disk_capacity_bytes", None) or 0
        return each if self.is_shared else each * self.local_engines // self.hosts

    @property
    def pool_settings(self) -> Any:
        """The backend's options, or the settings of the server that backend shared would use."""
        return pool_settings(self.works.backend, self.works.backend_options, may_have_ended=False)

    @property
    def has_kv_events(self) -> bool:
        return bool((self.file.section("kv-events-config") or {}).get("enable_kv_cache_events"))

    @property
    def may_be_exclusive(self) -> bool:
        """Whether a pool that is too small drops its copies of the blocks on the GPU."""
        works = self.works
        is_able = works.backend.exclusive_bytes(works.backend_options, self.rank_count) > 0
        return is_able and works.options.load_async

    @property
    def restores_slow_disk(self) -> bool:
        """Whether the engine reads from its disk even what it would compute sooner."""
        return self.raw.get("disk_restore") == "always"

    @property
    def works(self) -> Checked:
        """Returns the options and their backend. Raises ``UsageError`` if they are not valid."""
        if self.checked is None:
            raise UsageError(f"the options are not valid: {self.problem}")
        return self.checked

    def option(self, name: str) -> Any:
        """Returns an option of the backend, or None if it has no such option."""
        return getattr(self.works.backend_options, name, None)

    def token_bytes(self, text: Mapping[str, Any], kind: str = "") -> int:
        """Returns the KV of a token, in all layers or those of a kind. Raises ``UnknownSize``."""
        checked = self.checked or Checked(*read_options({}))
        backend = checked.backend
        is_whole = bool(text.get("kv_lora_rank")) and self.rank_count == self.ranks
        return token_bytes(
            text,
            self.ranks,
            keeps_one_copy=backend.keeps_one_copy(checked.backend_options)
            and (backend.follows_shards or is_whole),
            host_ranks=self.local_ranks if backend.pool_in_worker else None,
            kv_cache_dtype=self.kv_cache_dtype,
            dtype=str(self.file.flags.get("dtype", "auto")),
            context_ranks=self.file.count("decode-context-parallel-size"),
            kind=kind,
        )

    def socket_directory(self, environment: Mapping[str, str]) -> Path:
        """Returns the private directory in which the connector creates its lookup sockets."""
        # Source: VLLM_RPC_BASE_PATH in vllm/envs.py.
        return private_directory_of(
            self.works.options.socket_dir
            or environment.get("VLLM_RPC_BASE_PATH")
            or tempfile.gettempdir()
        )


def read_plan(  # noqa: PLR0913 - keyword-only
    config: Mapping[str, Any] | ConfigFile,
    *,
    ranks: int | None = None,
    hash_algorithm: str | None = None,
    model: str = "",
    kv_cache_dtype: str = "",
    trust_remote_code: bool = False,
    pp_size: int | None = None,
    nodes: int | None = None,
    dp_size: int | None = None,
) -> EnginePlan:
    """Reads the value of ``--kv-transfer-config``. ``config`` may also have just umbp's options.

    The other arguments take precedence over vLLM's YAML file, as vLLM's own flags do.
    """
    file = config if isinstance(config, ConfigFile) else ConfigFile(config)
    given = {"pipeline-parallel-size": pp_size, "nnodes": nodes, "data-parallel-size": dp_size}
    given = {flag: count for flag, count in given.items() if count}
    file = attrs.evolve(file, flags={**file.flags, **given})
    config, flags = file.transfer, file.flags
    ranks = ranks or file.count("tensor-parallel-size")
    rank_count = _rank_count(file, ranks)
    if nodes and (workers := rank_count * file.count("data-parallel-size")) % nodes:
        raise ConfigError(
            f"--nnodes is {nodes}, which does not divide the number of ranks, {workers}; give "
            "--tensor-parallel-size and --pipeline-parallel-size as for vLLM"
        )
    transfer = _transfer(config) if any(key in config for key in _TRANSFER_KEYS) else None
    raw = config if transfer is None else transfer.get(EXTRA) or {}
    if not isinstance(raw, Mapping):
        raise ConfigError(f"{EXTRA} is {shown(raw)}, expected an object with option names as keys")
    checked, problem, translation = None, "", Translation(dict(raw))
    try:
        translation = own_options(raw, rank_count=rank_count)
        checked = Checked(*read_options(raw, rank_count=rank_count))
        site = HostSite(
            rank_count=rank_count, has_workers=False, load_async=checked.options.load_async
        )
        checked.backend.check_host(checked.backend_options, site)
    except UmbpError as error:
        checked = None
        problem = one_line(error)
    is_kept = checked is not None and checked.options.keep_load_failure_policy
    return EnginePlan(
        transfer=transfer,
        failure_policy=config.get("kv_load_failure_policy", "fail") if is_kept else "recompute",
        raw=translation.options,
        translation=translation,
        ranks=ranks,
        hash_algorithm=hash_algorithm or str(flags.get("prefix-caching-hash-algo", "sha256")),
        model=model or str(flags.get("model", "")),
        kv_cache_dtype=kv_cache_dtype or str(flags.get("kv-cache-dtype", "auto")),
        trusts_remote_code=trust_remote_code or flags.get("trust-remote-code") is True,
        checked=checked,
        problem=problem,
        file=file,
    )


def _rank_count(file: ConfigFile, tensor_ranks: int) -> int:
    pp_size = file.count("pipeline-parallel-size")
    return tensor_ranks * pp_size * file.count("prefill-context-parallel-size")


def connectors_in(config: Mapping[str, Any]) -> list[Any]:
    """Returns the entries of a ``MultiConnector``, which nothing has checked yet."""
    inner, is_several = config.get(EXTRA), config.get("kv_connector") == SEVERAL
    listed = inner.get("connectors") if is_several and isinstance(inner, Mapping) else None
    return listed if isinstance(listed, list) else []


def _transfer(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns umbp's part of ``--kv-transfer-config``, which may list several connectors."""
    for wanted in (CONNECTOR, STORE_CONNECTOR):  # umbp reads the options of both.
        for one in (config, *connectors_in(config)):
            if isinstance(one, Mapping) and one.get("kv_connector") == wanted:
                return one
    name = config.get("kv_connector")
    fix = steps_from_lmcache(config) or "set it to that"
    raise ConfigError(f"kv_connector is {name!r}, and umbp doctor checks only {CONNECTOR}; {fix}")
