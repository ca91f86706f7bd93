# SPDX-License-Identifier: Apache-2.0
"""Compares policies for storing and evicting blocks, by replaying a log of requests.

python benchmarks/conversations/policies.py LOG [--gpu-tokens 1000000]

The log has one of the formats that ``umbp size`` reads. The script needs no GPU and no engine.
"""

import argparse
import itertools
from collections import OrderedDict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs
from rich.console import Console
from rich.table import Table

from umbp import sizing
from umbp.errors import ConfigError


@attrs.frozen
class Policy:
    """What a pool stores and evicts. By default, it stores everything and evicts by LRU.

    Attributes:
        min_prompt_tokens: The pool stores nothing of shorter prompts.
        only_repeated: The pool stores a block only if vLLM has computed it before.
        evicts_oldest: Using a block does not delay its eviction.
    """

    min_prompt_tokens: int = 0
    only_repeated: bool = False
    evicts_oldest: bool = False


POLICIES: Final = {
    "evict the least recently used (LRU)": Policy(),
    "store only prompts of 4,096 tokens or more": Policy(min_prompt_tokens=4096),
    "store only blocks that are computed twice": Policy(only_repeated=True),
    "evict the oldest": Policy(evicts_oldest=True),
}
POOL_SIZES: Final = (2, 4, 8, 16)
"""Multiples of the GPU's KV memory."""
BLOCK_BYTES: Final = 4096
"""Any size will do, because the pool holds no KV."""


def restored_tokens(log: sizing.Log, hits: Sequence[int], pool_blocks: int, policy: Policy) -> int:
    """Returns how many tokens a pool restores. ``hits`` is the result of ``gpu_hits``."""
    pool: OrderedDict[bytes, None] = OrderedDict()
    computed: set[bytes] = set()
    restored = 0
    for request, hit in zip(log.requests, hits, strict=True):
        wanted = request.keys[hit : (request.prompt_tokens - 1) // log.block_tokens]
        loaded = list(itertools.takewhile(pool.__contains__, wanted))
        restored += len(loaded)
        new = request.keys[hit + len(loaded) :]
        if not policy.evicts_oldest:
            for key in reversed(loaded):  # The end of a prompt is evicted first.
                pool.move_to_end(key)
        if request.prompt_tokens >= policy.min_prompt_tokens:
            admitted = [key for key in new if key in computed] if policy.only_repeated else new
            stored = dict.fromkeys(reversed(admitted[:pool_blocks]))
            pool.update(stored)
            others = itertools.filterfalse(stored.__contains__, pool)
            for key in list(itertools.islice(others, max(0, len(pool) - pool_blocks))):
                del pool[key]
        computed.update(new)
    return restored * log.block_tokens


def main() -> None:
    """Prints a row for each policy, and a column for each size of the pool."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("log", type=Path, help="a file with one request in each line")
    parser.add_argument("--gpu-tokens", type=int, default=10**6, help="the GPU's KV cache size")
    arguments = parser.parse_args()
    try:
        log = sizing.read_log(arguments.log)
    except ConfigError as error:
        parser.error(str(error))
    hits = sizing.gpu_hits(log, arguments.gpu_tokens)
    sizes = [size * arguments.gpu_tokens // log.block_tokens for size in POOL_SIZES]
    title = "Restored prompt tokens, by pool size in multiples of the GPU's KV memory"
    table = Table("policy", *map(str, POOL_SIZES), title=title)
    console = Console()
    with console.status("replaying the log"):
        own = [
            sizing.restored_tokens(
                log, hits, size * BLOCK_BYTES, BLOCK_BYTES, gpu_tokens=arguments.gpu_tokens
            )
            for size in sizes
        ]
        rows = {"backend memory": own}
        for name, policy in POLICIES.items():
            rows[name] = [restored_tokens(log, hits, size, policy) for size in sizes]
    for name, restored in rows.items():
        table.add_row(name, *(f"{tokens / log.prompt_tokens:.1%}" for tokens in restored))
    console.print(table)


if __name__ == "__main__":
    main()
