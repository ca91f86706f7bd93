# SPDX-License-Identifier: Apache-2.0
"""A program that compares the Triton kernel, interpreted on host memory, with bytes moved by hand.

Triton decides when it is imported whether it interprets, so this is a process of its own. It prints
one line for each layout, and fails at the first byte that differs.
"""

import sys
from collections.abc import Iterator
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch

from umbp.backends.base import KVMemory, ObjectLayout
from umbp.backends.copying.device_layers import DeviceLayerCopier, launch, tile_table
from umbp.backends.copying.layouts import merge_adjacent, split_evenly
from umbp.backends.copying.triton_rows import TritonRows
from umbp.backends.host.buffer import open_sample
from umbp.errors import BackendError
from umbp.testing.kv_memory import GroupShape, HostKVMemory, KVShape, make_kv_memory

BLOCK_COUNT = 5
PLANES = ((8,), (24, 40, 17), (96, 96), (3, 1), (1 << 14, 1 << 13))
# Read-only, as ids are that come out of a step's metadata.
CHOSEN = np.frombuffer(np.array([3, 0, 4, 1]).tobytes(), dtype=np.int64)


def layouts() -> Iterator[tuple[str, HostKVMemory]]:
    for shape in KVShape:
        for planes in PLANES:
            kv = make_kv_memory(shape, [GroupShape(2, planes)], block_count=BLOCK_COUNT)
            yield f"{shape.name} {planes}", kv
    for base, stride in ((4, 16), (8, 12), (3, 16), (16, 17)):
        whole = make_kv_memory(KVShape.LBH, [GroupShape(1, (128,))], block_count=1)
        region = whole.memory.regions[0]
        layout = ObjectLayout(0, BLOCK_COUNT, [region.address + base], [stride], [8])
        yield f"base {base}, stride {stride}", HostKVMemory(KVMemory((region,), (layout,)))


def check(kv: HostKVMemory) -> None:
    layout = split_evenly(merge_adjacent(kv.memory.layouts[0]))
    rows = TritonRows(kv.memory, layout)
    size = layout.object_bytes
    content = {block: kv.fill(0, block, block) for block in range(BLOCK_COUNT)}
    located = rows.locate(CHOSEN)
    # Not from the first on: a job longer than the buffer goes in parts.
    part = slice(1, len(CHOSEN))
    bounce = torch.full((len(CHOSEN) * size,), 7, dtype=torch.uint8)
    rows.gather(located, part, bounce[: 3 * size])
    gathered = b"".join(content[block] for block in CHOSEN[part].tolist())
    assert bounce.numpy().tobytes() == gathered + bytes([7]) * size
    kv.wipe()
    targets = np.array([4, 2, 0])
    rows.scatter(rows.locate(targets), slice(0, 3), bounce[: 3 * size])
    for target, source in zip(targets.tolist(), CHOSEN[part].tolist(), strict=True):
        assert kv.read(0, target) == content[source]
        kv.write(0, target, bytes(size))
    assert not any(kv.snapshot())


def check_tiles(shape: KVShape) -> None:
    """Loads two spans that begin and end inside ranges, from all objects but the first."""
    kv = make_kv_memory(shape, [GroupShape(2, (9024, 64))], block_count=BLOCK_COUNT)
    layout, spans = kv.memory.layouts[0], ((32, 9056), (9104, 14000))
    kv.wipe()
    pool = torch.randint(1, 256, (len(CHOSEN), layout.object_bytes), dtype=torch.uint8)
    objects = torch.from_numpy(np.stack([CHOSEN, [one.data_ptr() // 16 for one in pool]], axis=1))
    launch(objects, 1, len(CHOSEN) - 1, torch.from_numpy(tile_table(layout, spans)))
    expected = np.zeros((BLOCK_COUNT, layout.object_bytes), dtype=np.uint8)
    for begin, end in spans:
        expected[CHOSEN[1:], begin:end] = pool[1:, begin:end].numpy()
    assert b"".join(kv.read(0, block) for block in range(BLOCK_COUNT)) == expected.tobytes()


@mock.patch("torch.cuda.device", mock.MagicMock())
@mock.patch("torch.Tensor.pin_memory", lambda tensor: tensor)
def check_self_test() -> None:
    """The copier tries its kernel on memory like the pool's, and notices if it reads elsewhere."""
    memory = make_kv_memory(KVShape.BLH, [GroupShape(1, (64,))], block_count=BLOCK_COUNT).memory
    pool = torch.zeros(4096, dtype=torch.uint8)
    for in_file in (False, True):
        like_pool = partial(open_sample, in_file=in_file, device_type="cpu", device_index=None)
        DeviceLayerCopier(memory, pool, 1024, like_pool)
    assert not pool.any()

    def seen_elsewhere(size_bytes: int) -> torch.Tensor:
        sample = torch.zeros(size_bytes, dtype=torch.uint8)
        sample.numpy = sample.clone().numpy
        return sample

    with pytest.raises(BackendError, match="other bytes"):
        DeviceLayerCopier(memory, pool, 1024, seen_elsewhere)


def main() -> int:
    check_self_test()
    for shape in KVShape:
        check_tiles(shape)
    for name, kv in layouts():
        check(kv)
        sys.stdout.write(f"{name}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
