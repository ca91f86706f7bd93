# SPDX-License-Identifier: Apache-2.0
"""What a server says of itself: its model, its engines, and where their tokens came from."""

import asyncio
from collections.abc import Sequence
from typing import Final

import attrs
from prometheus_client import Metric

from umbp.check.client import Client, ServerError

_BY_SOURCE: Final = "vllm:prompt_tokens_by_source_total"
_WATCH_S: Final = 2.0
_BLOCK_LABELS: Final = ("block_size", "effective_attention_block_size")

ONE_SERVER: Final = (
    "give the URL of one vllm serve, not that of a router or a load balancer. Dynamo's workers have"
    " no such URL: start vllm serve with a worker's model and vLLM flags, and check that"
)
"""The advice for a URL that may be a router's."""


class NotVllm(ServerError):
    """Another program answers at the URL."""


class Undecided(Exception):
    """The check cannot go on. The message is the cause, and ``step`` says what to do."""

    def __init__(self, cause: str, step: str) -> None:
        super().__init__(cause)
        self.step = step


@attrs.frozen
class Counts:
    """Prompt tokens of an engine, by their source.

    vLLM counts them with a request's first token. So a failed load counts as computed.

    Attributes:
        looked_up: Tokens that vLLM has asked a connector for.
        of_others: How many of the tokens belong to other clients.
    """

    computed: int = 0
    hit: int = 0
    restored: int = 0
    looked_up: int = 0
    of_others: int = 0

    @property
    def total(self) -> int:
        return self.computed + self.hit + self.restored

    def since(self, before: "Counts", sent: int) -> "Counts":
        """Returns the increase. ``sent`` counts the tokens that the check itself has sent."""
        pairs = zip(attrs.astuple(self), attrs.astuple(before), strict=True)
        increase = Counts(*(now - then for now, then in pairs))
        return attrs.evolve(increase, of_others=increase.total - sent)


@attrs.frozen
class Server:
    """A server.

    Attributes:
        engines: The label of each data-parallel engine in the metrics, in the order of ranks.
        cache_tokens: About how many tokens the GPU's cache of each engine holds.
    """

    model: str
    model_tokens: int
    engines: tuple[str, ...]
    cache_tokens: int
    block_tokens: int


async def read_server(client: Client) -> Server:
    """Asks a server what the check must know. Sends no prompt."""
    listed = await client.call("GET", "/v1/models")
    try:
        model, model_tokens = str(listed["data"][0]["id"]), int(listed["data"][0]["max_model_len"])
    except (LookupError, TypeError, ValueError):
        raise NotVllm("/v1/models names no model with a max_model_len, as vLLM does") from None
    metrics = await client.metrics()
    engines = {labels.get("engine", "") for labels, _ in _samples(metrics, _BY_SOURCE)}
    if not engines:
        raise Undecided(
            f"/metrics has no {_BY_SOURCE}, which proves restores",
            f"use vLLM 0.31 or later, without --disable-log-stats, and {ONE_SERVER}",
        )
    cache = next((labels for labels, _ in _samples(metrics, "vllm:cache_config_info")), {})
    if cache.get("enable_prefix_caching", "").lower() == "false":
        raise Undecided(
            "vLLM's prefix cache is off, so there are no hits to judge restores by",
            "start vLLM with --enable-prefix-caching",
        )
    sizes = {name: int(value) for name, value in cache.items() if value.isdecimal()}
    block_tokens = max(sizes.get(name, 16) for name in _BLOCK_LABELS)
    # vLLM adds up the blocks of all engines, but not their tokens.
    in_blocks = sizes.get("num_gpu_blocks", 0) * block_tokens // len(engines)
    cache_tokens = sizes.get("kv_cache_size_tokens", in_blocks)
    if not cache_tokens:
        raise Undecided(
            "/metrics does not say how large the GPU's cache is",
            f"use vLLM 0.31 or later, and {ONE_SERVER}",
        )
    in_order = sorted(engines, key=lambda label: (len(label), label))
    return Server(model, model_tokens, tuple(in_order), cache_tokens, block_tokens)


async def read_counts(client: Client, engine: str) -> Counts:
    """Returns the counters of an engine."""
    metrics = await client.metrics()
    return Counts(
        computed=_sum(metrics, _BY_SOURCE, engine=engine, source="local_compute"),
        hit=_sum(metrics, _BY_SOURCE, engine=engine, source="local_cache_hit"),
        restored=_sum(metrics, _BY_SOURCE, engine=engine, source="external_kv_transfer"),
        looked_up=_sum(metrics, "vllm:external_prefix_cache_queries_total", engine=engine),
    )


async def has_traffic(client: Client) -> bool:
    """Watches a server for a moment. Returns whether it had a request."""
    before = await client.metrics()
    await asyncio.sleep(_WATCH_S)
    after = await client.metrics()
    return _sum(after, _BY_SOURCE) != _sum(before, _BY_SOURCE) or any(
        _sum(metrics, f"vllm:num_requests_{state}")
        for metrics in (before, after)
        for state in ("running", "waiting")
    )


def _samples(metrics: Sequence[Metric], name: str) -> list[tuple[dict[str, str], float]]:
    samples = (sample for family in metrics for sample in family.samples)
    return [(sample.labels, sample.value) for sample in samples if sample.name == name]


def _sum(metrics: Sequence[Metric], name: str, **wanted: str) -> int:
    samples = _samples(metrics, name)
    return int(sum(value for labels, value in samples if wanted.items() <= labels.items()))
