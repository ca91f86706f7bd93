# SPDX-License-Identifier: Apache-2.0
"""Gathers and scatters the objects of one group with torch's own calls, on any device."""

import math
from typing import Any, Final

import attrs
import numpy as np
import torch

from umbp.backends.base import Int64Array, KVMemory, ObjectLayout
from umbp.backends.copying.layouts import region_indices

ELEMENT_TYPES: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def element_bytes_of(memory: KVMemory, layout: ObjectLayout) -> int:
    """Returns the size of the largest integers in which a layout can be copied: 1 to 8 bytes."""
    regions = region_indices(memory, layout)
    return math.gcd(
        8,
        int(layout.range_bytes[0]),
        *layout.base_addresses.tolist(),
        *layout.block_strides.tolist(),
        *(memory.regions[index].address for index in regions),
        *(memory.regions[index].tensor.storage_offset() for index in regions),
    )


@attrs.frozen(eq=False)
class _Run:
    """Ranges of a block that are in the same tensor. This tensor begins at ``address``."""

    table: Any
    layout: ObjectLayout
    address: int


class TorchRows:
    """Implements ``umbp.backends.copying.gather.Rows`` for ranges of equal length."""

    def __init__(self, memory: KVMemory, layout: ObjectLayout) -> None:
        regions = region_indices(memory, layout)
        self._device = memory.regions[0].tensor.device
        self._element_bytes = element_bytes_of(memory, layout)
        self._row_elements = int(layout.range_bytes[0]) // self._element_bytes
        self._row_count = len(layout.range_bytes)
        cuts = (np.flatnonzero(np.diff(regions)) + 1).tolist()
        self._runs = [
            self._open_run(memory, layout, int(regions[first]), slice(first, last))
            for first, last in zip((0, *cuts), (*cuts, len(regions)), strict=True)
        ]

    def locate(self, block_ids: Int64Array) -> list[Any]:
        """Returns the row numbers of these blocks, as tensors on the device."""
        return [
            torch.from_numpy(
                (run.layout.addresses(block_ids) - run.address) // self._element_bytes
            ).to(self._device, non_blocking=True)
            for run in self._runs
        ]

    def gather(self, located: list[Any], part: slice, bounce: Any) -> None:
        numbers = [of_run[part].reshape(-1) for of_run in located]
        objects = self._as_rows(bounce)
        if len(self._runs) == 1:
            torch.index_select(self._runs[0].table, 0, numbers[0], out=objects.flatten(0, 1))
            return
        pieces = [
            run.table.index_select(0, chosen).unflatten(0, (len(objects), -1))
            for run, chosen in zip(self._runs, numbers, strict=True)
        ]
        torch.cat(pieces, dim=1, out=objects)

    def scatter(self, located: list[Any], part: slice, bounce: Any) -> None:
        numbers = [of_run[part].reshape(-1) for of_run in located]
        counts = [len(run.layout.range_bytes) for run in self._runs]
        pieces = self._as_rows(bounce).split(counts, dim=1)
        for run, chosen, piece in zip(self._runs, numbers, pieces, strict=True):
            run.table.index_copy_(0, chosen, piece.flatten(0, 1))

    def _as_rows(self, bounce: Any) -> Any:
        """Views a buffer as a tensor[objects, ranges of an object, elements of a range]."""
        elements = bounce.view(ELEMENT_TYPES[self._element_bytes])
        return elements.view(-1, self._row_count, self._row_elements)

    def _open_run(
        self, memory: KVMemory, layout: ObjectLayout, region_index: int, rows: slice
    ) -> _Run:
        region = memory.regions[region_index]
        whole = region.size_bytes // self._element_bytes * self._element_bytes
        elements = region.tensor[:whole].view(ELEMENT_TYPES[self._element_bytes])
        shape = (len(elements) - self._row_elements + 1, self._row_elements)
        part = attrs.evolve(
            layout,
            base_addresses=layout.base_addresses[rows],
            block_strides=layout.block_strides[rows],
            range_bytes=layout.range_bytes[rows],
        )
        return _Run(elements.as_strided(shape, (1, 1)), part, region.address)
