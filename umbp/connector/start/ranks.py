# SPDX-License-Identifier: Apache-2.0
"""Compares the ``--kv-transfer-config`` of an engine's ranks, before any rank waits for another.

Each node of an engine runs a command of its own. If only some ranks create a connector, they wait
for the others in exchanges that never end. So the process of the scheduler asks all workers, once
they have loaded the model and are idle. It does so even if its own command lacks umbp.
"""

import contextlib
import logging
from collections.abc import Iterable, Sequence
from typing import Final

import attrs

from umbp.connector.migration.tiers import shown_url
from umbp.connector.migration.translation import Translation
from umbp.connector.start.config import ConnectorOptions, own_options, read_options
from umbp.connector.vllm_compat.listed import Listed, listed_connectors
from umbp.errors import ConfigError, UmbpError

logger = logging.getLogger(__name__)

_FIX: Final = "give every node the same --kv-transfer-config"
_OF_EACH_HOST: Final = frozenset({"socket_dir", "report_dir", "timeout_ms"})


def compare_ranks(transfers: Sequence[object]) -> None:
    """Raises an error if the ranks' ``KVTransferConfig`` objects cannot work together.

    It warns of other common options of umbp that differ, unless each host may have its own.
    """
    ranks = [listed_connectors(one) for one in transfers]
    if not any(one.is_ours for rank in ranks for one in rank):
        return
    first, compared = ranks[0], [ranks[0]]
    for rank, own in enumerate(ranks):
        if own in compared:
            continue
        compared.append(own)
        if _shape(own) != _shape(first):
            raise ConfigError(
                f"rank {rank} has {_names(own)}, but rank 0 has {_names(first)}; {_FIX}"
            )
        for one, of_first in zip(own, first, strict=True):
            if one.is_ours:
                _compare_options(rank, _in_own_names(one), _in_own_names(of_first))


def _in_own_names(connector: Listed) -> Translation:
    with contextlib.suppress(UmbpError):  # This host may lack the backend of another.
        return own_options(connector.options)
    return Translation(connector.options)


def _shape(connectors: Iterable[Listed]) -> list[tuple[bool, int]]:
    return [(one.is_ours, one.depth) for one in connectors]


def _names(connectors: Sequence[Listed]) -> str:
    if not connectors:
        return "no --kv-transfer-config"
    names = " and ".join(one.name for one in connectors)
    return f"a MultiConnector of {names}" if connectors[0].depth else f"kv_connector {names}"


def _compare_options(rank: int, of_rank: Translation, of_first: Translation) -> None:
    own, first = of_rank.options, of_first.options

    def contrast(names: Iterable[str]) -> str:
        ours, theirs = (
            ", ".join(f"{name} {one[name]!r}" if name in one else f"no {name}" for name in names)
            for one in (own | of_rank.shown_options, first | of_first.shown_options)
        )
        return f"rank {rank} has {ours}, but rank 0 has {theirs}"

    default = attrs.fields(ConnectorOptions).backend.default
    if own.get("backend", default) != first.get("backend", default):
        own, first = ({"backend": default, **one} for one in (own, first))
        raise ConfigError(f"{contrast(['backend'])}; {_FIX}")
    options, backend, of_backend = read_options(first)
    other = None
    # The rank's own node has accepted its options, which may name what only that host has.
    with contextlib.suppress(UmbpError):
        other = read_options(own)
    if other is None:
        return
    common = attrs.fields_dict(ConnectorOptions)
    differing = [name for name in common if getattr(options, name) != getattr(other[0], name)]
    binding = {"key_namespace", "socket_dir"} if backend.pool_in_worker else {"key_namespace"}
    if names := [name for name in differing if name in binding]:
        raise ConfigError(f"{contrast(names)}; {_FIX}")
    for ask, effect in (
        (backend.is_lasting, "keeps KV for later engines"),
        (backend.keeps_one_copy, "keeps one copy of equal KV"),
    ):
        if ask(of_backend) != ask(other[2]):
            given = sorted((own.keys() | first.keys()) - common.keys())
            names = [name for name in given if own.get(name) != first.get(name)]
            raise ConfigError(f"{contrast(names)}, so only one of them {effect}; {_FIX}")
    # The scheduler's resets reach only the store of its own options.
    if shown_url(own.get("store_url")) != shown_url(first.get("store_url")):
        raise ConfigError(f"{contrast(['store_url'])}; {_FIX}")
    if names := [name for name in differing if name not in _OF_EACH_HOST]:
        logger.warning("%s; the scheduler follows rank 0, so %s", contrast(names), _FIX)
