# SPDX-License-Identifier: Apache-2.0
"""Turns a configuration for one of vLLM's connectors into umbp's options.

Options that no other connector has stay exactly as they are. So does an option that the chosen
backend declares itself, whatever its name.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import attrs

from umbp.connector.advice import FROM_LMCACHE
from umbp.connector.migration.lmcache import replacements
from umbp.connector.migration.table import (
    TABLE,
    TIERS,
    ByValue,
    Lacking,
    Meaning,
    Same,
    Tuning,
    times,
)
from umbp.connector.migration.tiers import folder_tier, folder_url, shown_url
from umbp.errors import ConfigError
from umbp.options import format_size, parse_option, show_value
from umbp.utils.values import parse_size

DEFAULT_BACKEND: Final = "memory"
TRANSLATED_NAMES: Final = frozenset(name.partition(".")[0] for name in TABLE)

_DISK_BYTES: Final = 100 << 30
"""What ``SimpleCPUOffloadConnector`` takes on the disk for each rank by default."""

_ROOT_DIR: Final = f"{TIERS}.root_dir"

_MORI_LOW_WATERMARK: Final = 0.7
"""The low watermark that vLLM's connector uses if only the high watermark is given."""

_LRU: Final = ("eviction_policy", "lru")
"""The default of ``OffloadingConnector``, which users often write out."""


class Difference(NamedTuple):
    """Something that umbp does not do as the other connector did."""

    what: str
    advice: str = ""


@attrs.define
class Translation:
    """A configuration in umbp's own names.

    Attributes:
        options: All options, as a user of umbp would write them.
        is_translated: Whether the user wrote an option of another connector.
        sources: For each option that has come from another name, that name.
        differences: What the user must be warned of.
        known: The options that umbp itself declares. Any other may hold a credential.
    """

    options: dict[str, Any]
    is_translated: bool = False
    sources: dict[str, str] = attrs.Factory(dict)
    differences: list[Difference] = attrs.Factory(list)
    known: frozenset[str] = frozenset({"backend"})

    @property
    def shown_options(self) -> dict[str, Any]:
        """The options as umbp may print them."""
        url = self.options.get("store_url")
        known = self.known - {"store_url"} if url and not shown_url(url) else self.known
        return {name: one if name in known else "hidden" for name, one in self.options.items()}

    @property
    def advised_options(self) -> dict[str, Any]:
        """The options that the user should write in place of the other connector's."""
        return {name: one for name, one in self.shown_options.items() if (name, one) != _LRU}

    def explain(self, error: ConfigError) -> ConfigError:
        """Adds the user's own names to an error that has umbp's names."""
        words = {word.strip("',;:") for word in str(error).partition("; known")[0].split()}
        notes = [f"{new} stands for {old}" for new, old in self.sources.items() if new in words]
        return ConfigError(f"{error} ({', '.join(notes)})") if notes else error


def translate(
    raw: Mapping[str, Any], types_of: Callable[[Any], tuple[type, ...]], rank_count: int
) -> Translation:
    """Converts a ``kv_connector_extra_config`` to umbp's options, and lists what will differ.

    ``types_of`` returns the option classes that apply with a backend.
    """
    backend = raw.get("backend", raw.get("mode") or DEFAULT_BACKEND)
    try:
        types = types_of(backend)
    except ConfigError as error:
        sources = {} if "backend" in raw else {"backend": "mode"}
        raise Translation({}, sources=sources).explain(error) from None
    owners = {name: one for one in types for name in attrs.fields_dict(one)}
    if fixes := replacements(name for name in raw if name not in {*owners, *TRANSLATED_NAMES}):
        raise ConfigError(f"umbp takes no options of LMCache; remove them; {fixes}; {FROM_LMCACHE}")
    names = (raw.keys() & TRANSLATED_NAMES) - owners.keys()
    result = Translation({name: raw[name] for name in raw if name not in names}, bool(names))
    result.known = _declared_by_umbp(types)
    theirs = {name: raw[name] for name in raw if name in names and raw[name] is not None}
    theirs |= folder_tier(theirs.pop(TIERS, []))
    if "cpu_bytes_to_use_per_rank" in theirs:
        theirs.pop("cpu_bytes_to_use", None)  # As in vLLM.
    meanings = {name: _meaning(name, value) for name, value in theirs.items()}
    is_shared = backend == "shared"
    if is_shared:
        meanings |= _sizes_of_host(result, theirs, rank_count)
    if backend == "memory" or is_shared:
        meanings |= _huge_pages_if_free(result, meanings)
        if _ROOT_DIR in theirs:
            meanings[_ROOT_DIR] = _meaning_of_folder(result, is_shared=is_shared)
    for name, meaning in meanings.items():
        if isinstance(meaning, Lacking):
            # A tier's settings may hold credentials.
            is_known = name in TABLE and not isinstance(theirs[name], dict | list)
            shown = show_value(theirs[name]) if is_known else "set"
            raise ConfigError(
                f"option {name} is {shown}, but umbp has no {meaning.feature}; {meaning.advice}"
            )
    for name, meaning in meanings.items():
        if isinstance(meaning, Tuning):
            _ignore(result, name, meaning.reason)
        elif isinstance(meaning, Same):
            _rename(result, name, theirs[name], meaning, owners)
    if backend == "memory" or is_shared:
        _keep_meaning_of_memory(result, theirs, owners, rank_count)
    if result.is_translated:
        _keep_defaults(result, theirs, owners)
        if backend == "memory" and _LRU in result.options.items():
            what = 'option eviction_policy is "lru", which turns off umbp\'s own, better policy'
            result.differences.append(Difference(what, "delete option eviction_policy"))
        if is_shared and _LRU in result.options.items():
            del result.options[_LRU[0]]  # This backend evicts so in any case.
    return result


def _sizes_of_host(
    result: Translation, theirs: Mapping[str, Any], rank_count: int
) -> dict[str, Meaning]:
    """Returns meanings that turn vLLM's sizes for one engine into a shared ``capacity_bytes``.

    Adds a warning for each to ``result``. Raises ``ConfigError`` for ``total_capacity_bytes``.
    """
    if "total_capacity_bytes" in result.options:
        raise ConfigError(
            f"option total_capacity_bytes is {show_value(result.options['total_capacity_bytes'])}, "
            "but backend 'shared' has one pool for all engines of the host; write its "
            "size as option capacity_bytes"
        )
    meanings: dict[str, Meaning] = {}
    for name, count in (("cpu_bytes_to_use", 1), ("cpu_bytes_to_use_per_rank", rank_count)):
        if name in theirs:
            meanings[name] = Same("capacity_bytes", functools.partial(times, count))
            what = f"option {name} sized the pool of each engine, and now sizes one pool for all"
            advice = "set option capacity_bytes to the total for the host"
            result.differences.append(Difference(what, advice))
    return meanings


def _meaning_of_folder(result: Translation, *, is_shared: bool) -> Meaning:
    """Returns whether an ``fs`` tier is the store or the disk. For a disk, it adds a warning.

    Only the store's capacity makes it a store. No default fits a whole fleet, and as a disk, the
    folder keeps the KV that earlier releases have written there.
    """
    options = result.options
    if options.get("store_url"):
        return Tuning("option store_url names the store")
    if options.get("store_capacity_bytes") is not None:
        options.pop("store_url", None)
        return Same("store_url", folder_url)
    if not options.get("disk_path"):
        holder = "the pool of one host" if is_shared else "one engine"
        what = f'engines can share vLLM\'s tier "fs", but it becomes a disk that {holder} holds'
        instead = " in place of disk_capacity_bytes" * ("disk_capacity_bytes" in options)
        advice = f"to share the folder as a store, set option store_capacity_bytes{instead}"
        result.differences.append(Difference(what, advice))
    return TABLE[_ROOT_DIR]


def _huge_pages_if_free(
    result: Translation, meanings: Mapping[str, Meaning | None]
) -> dict[str, Meaning]:
    """Returns meanings with which the others' options for huge pages take them only if free.

    Earlier releases ignored these options, so too few huge pages must not stop the engine.
    """
    name = "use_hugepages"
    own = result.options.get(name)  # It says what happens then, if it is given.
    return {
        other: Same(name, lambda _: own, tunes=True)
        for other, meaning in meanings.items()
        if isinstance(meaning, Same) and meaning.name == name
    }


def _declared_by_umbp(types: tuple[type, ...]) -> frozenset[str]:
    """Returns the names of the options in ``types`` that umbp's own classes declare.

    Another package's backend may inherit some of its options from umbp's.
    """
    bases = [base for one in types for base in one.__mro__ if base.__module__.startswith("umbp.")]
    return frozenset(name for base in bases if attrs.has(base) for name in attrs.fields_dict(base))


def _meaning(name: str, value: Any) -> Meaning | None:
    meaning: Meaning | None = TABLE.get(name, Lacking("such option"))
    if not isinstance(meaning, ByValue):
        return meaning
    word = str(value).strip().lower().removesuffix(".0")
    if word not in meaning.meanings:
        with contextlib.suppress(ValueError, OverflowError):
            word = str(parse_size(str(value)))
    return meaning.meanings.get(word, meaning.otherwise)


def _ignore(result: Translation, name: str, reason: str) -> None:
    result.differences.append(Difference(f"option {name} has no effect: {reason}"))


def _rename(
    result: Translation, name: str, given: Any, same: Same, owners: Mapping[str, type]
) -> None:
    options, owner = result.options, owners.get(same.name)
    if owner is None:
        reason = f"it means {same.name}, which this backend does not have"
        if not same.tunes:
            raise ConfigError(f"option {name} is set, but {reason}; remove it, or change backend")
        _ignore(result, name, reason)
        return
    try:
        value = same.convert(given)
    except (ValueError, OverflowError):
        value = given  # The next line says what the option takes.
    value = parse_option(owner, same.name, value, written_as=name)
    if same.name in options and parse_option(owner, same.name, options[same.name]) != value:
        other = result.sources.get(same.name, same.name)
        raise ConfigError(
            f"option {name} is {show_value(given)}, which contradicts option {other}, "
            f"{show_value(options[same.name])}; remove one of them"
        )
    options[same.name], result.sources[same.name] = value, name


def _keep_meaning_of_memory(
    result: Translation, theirs: Mapping[str, Any], owners: Mapping[str, type], rank_count: int
) -> None:
    """Converts in ``result`` the eviction and disk options that vLLM's connectors read otherwise.

    For example, their ``disk_capacity_bytes`` is for each rank, and umbp's is for all ranks.
    """
    options, size = result.options, "disk_capacity_bytes"
    if options.get("eviction_policy") == "arc":
        del options["eviction_policy"]
        result.is_translated = True
        _ignore(result, "eviction_policy", 'umbp has no "arc", and uses its own policy')
    medium = str(theirs.get("kv_offload_backend")).strip().lower()
    if medium == "cpu":
        for name in ("disk_path", size):
            if options.pop(name, None) is not None:
                _ignore(result, name, 'kv_offload_backend is "cpu"')
    elif medium == "disk":
        if not options.get("disk_path"):
            raise ConfigError('option kv_offload_backend is "disk" and needs disk_path; set it')
        each = parse_option(owners[size], size, options.get(size)) or _DISK_BYTES
        options[size] = each * rank_count
    elif "disk_path" in result.sources and size not in options:
        options[size] = _DISK_BYTES
        what = f"vLLM's disk tier has no limit, but umbp's takes at most {format_size(_DISK_BYTES)}"
        result.differences.append(Difference(what, f"set option {size}"))


def _keep_defaults(
    result: Translation, theirs: Mapping[str, Any], owners: Mapping[str, type]
) -> None:
    """Writes out what the other connector did by default, where umbp's default would break it."""
    options = result.options
    if options.get("key_namespace") == "auto":
        del options["key_namespace"]  # For umbp, this word would be a name for the weights.
    if "high_watermark" in result.sources and options["high_watermark"] > _MORI_LOW_WATERMARK:
        options.setdefault("low_watermark", _MORI_LOW_WATERMARK)
    if "mode" in theirs and options.get("backend") == "distributed":
        # That mode always uses RDMA. Without this address, each engine would keep to itself.
        if address := options.get("node_address") or os.environ.get("VLLM_HOST_IP"):
            options["node_address"] = address
        if "io_engine_host" not in options and "master_address" in options:
            options["io_engine_host"] = address or _address_towards(options["master_address"])


def _address_towards(master: Any) -> str:
    from umbp.backends.mori.master.address import parse_master_address  # Few engines need MORI.

    return parse_master_address(str(master)).address_towards()
