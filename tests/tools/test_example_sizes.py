# SPDX-License-Identifier: Apache-2.0
"""Each example of the README, the manual and the deployment files has a pool that helps.

The rule is that of docs/sizing.md, "How small a pool may be".
"""

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from umbp.utils.values import parse_size

ROOT = Path(__file__).parents[2]
FILES = (ROOT / "README.md", *sorted([*ROOT.glob("docs/*.md"), *ROOT.glob("deploy/*")]))

KV_CACHE_BYTES = {"H100": 55 << 30, "MI300X": 155 << 30}
"""With Qwen3-8B: nine tenths of the GPU's memory, less the weights."""
LONGEST_REQUEST_BYTES = 40_960 * (144 << 10)
MARGIN = 2
"""A pool that is only just larger than the KV caches adds next to nothing."""

SIZE = r"""[ =:"']+(\d+ ?[KMGT]i?B?|\d{7,})\b"""
POOL = rf"(?<![\w-])(?:(?:total_)?capacity_bytes|--capacity-bytes|cpu_bytes_to_use){SIZE}"
DISK = rf"(?:disk|store)[_-]capacity[_-]bytes{SIZE}"
NOT_EXCLUSIVE = (
    r"backend\W+(embedded|distributed)|eviction_policy\W+lru|load_async\W+false|disk[_-]path"
)
SHARES = r"backend\W+(shared|standalone)|serve\W+(shared|standalone)"


class Example(NamedTuple):
    place: str
    text: str
    gpu: str
    gpu_count: int


def examples_in(name: str, text: str) -> list[Example]:
    """Takes a deployment file as a whole, and each block of code of a page.

    Unless the text names its GPUs, an engine has an H100, and two engines share a pool.
    """
    found = []
    blocks = r"^```.*?^```|(?:^    [^\n]*\n)+" if name.endswith(".md") else r".+"
    for block in re.finditer(blocks, text, re.M | re.S):
        code = re.sub(r"(?m)^(\s*#|-  ).*", "", block[0])
        if re.search(POOL, code) or re.search(DISK, code):
            gpu, count = "H100", 2 if re.search(SHARES, code) else 1
            if named := re.search(r"is for (an|one|two) (H100|MI300X)", block[0]):
                gpu, count = named[2], 1 + (named[1] == "two")
            if engines := re.search(r"data-parallel-size[ =](\d+)", code):
                count = int(engines[1]) if re.search(SHARES, code) else 1
            line = text.count("\n", 0, block.start()) + 1
            found.append(Example(f"{name}:{line}", code, gpu, count))
    return found


def fault(example: Example) -> str:
    caches = example.gpu_count * KV_CACHE_BYTES[example.gpu]
    pools, disks = (list(map(parse_size, re.findall(one, example.text))) for one in (POOL, DISK))
    if disks:
        if min(disks) < MARGIN * max([caches, *pools]):
            return "the disk is too small"
        if any(size < example.gpu_count * LONGEST_REQUEST_BYTES for size in pools):
            return "the pool cannot hold a long request"
    elif re.search(f"{NOT_EXCLUSIVE}|{SHARES}", example.text) and min(pools) < MARGIN * caches:
        return "the pool is too small"
    return ""


EXAMPLES = [one for path in FILES for one in examples_in(path.name, path.read_text("utf-8"))]


def test_the_examples_are_found() -> None:
    names = {one.place.partition(":")[0] for one in EXAMPLES}
    with_pools = {path.name for path in ROOT.glob("deploy/*") if "capacity" in path.read_text()}
    assert names >= {"recipes.md", "mori.md", "deploy.md"}
    with_pools -= {"alerts.yml", "mori-nvme.sh"}  # The script sizes MORI's tiers, in MORI's words.
    assert names >= with_pools >= {"kubernetes.yaml", "umbp-shared.service"}


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda one: one.place)
def test_an_example_is_larger_than_the_kv_caches_of_its_gpus(example: Example) -> None:
    assert fault(example) == ""


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ('{"total_capacity_bytes": "8GiB"}', ""),
        ('{"total_capacity_bytes": "64GiB", "eviction_policy": "lru"}', "pool is too small"),
        ('{"backend": "shared", "capacity_bytes": "64GiB"}', "pool is too small"),
        ("umbp serve standalone --capacity-bytes=128GiB", "pool is too small"),
        ("--data-parallel-size 8 {backend: shared, capacity_bytes: 320GiB}", "pool is too small"),
        ('{"total_capacity_bytes": "8GiB", "disk_capacity_bytes": "50GiB"}', "disk is too small"),
        ('{"total_capacity_bytes": "1GiB", "disk_capacity_bytes": "1TiB"}', "a long request"),
    ],
)
def test_a_pool_that_is_too_small_is_noticed(code: str, expected: str) -> None:
    (example,) = examples_in("page.md", f"Run this:\n\n    {code}\n")
    assert fault(example).endswith(expected)
    assert bool(fault(example)) == bool(expected)


def test_the_manual_names_the_gpu_of_its_examples() -> None:
    page = (ROOT / "docs/sizing.md").read_text("utf-8")
    assert f"H100, whose KV cache takes about {KV_CACHE_BYTES['H100'] >> 30} GiB" in page
