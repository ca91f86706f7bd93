# SPDX-License-Identifier: Apache-2.0
"""The check of the copy kernel when an engine starts."""

import pytest

from umbp.backends.copying.gather import _prove
from umbp.backends.copying.torch_rows import TorchRows
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory


class SwapsBlocks(TorchRows):
    def locate(self, block_ids):
        return super().locate(block_ids[::-1])


class GathersZeros(TorchRows):
    def gather(self, located, part, bounce):
        bounce.zero_()


class ScattersNothing(TorchRows):
    def scatter(self, located, part, bounce):
        pass


class ScattersBackwards(TorchRows):
    scatter = TorchRows.gather


@pytest.fixture
def kv():
    return make_kv_memory(KVShape.LBH, [GroupShape(2, (64, 64))], block_count=4)


def prove(kernel, kv):
    layout = kv.memory.layout(0)
    _prove(kernel(kv.memory, layout), TorchRows(kv.memory, layout), layout, "cpu")


@pytest.mark.parametrize("kernel", [SwapsBlocks, GathersZeros, ScattersNothing, ScattersBackwards])
def test_a_wrong_kernel_fails_although_kv_memory_is_all_zeros(kernel, kv):
    with pytest.raises(ValueError, match="other bytes than torch"):
        prove(kernel, kv)
    assert not any(kv.snapshot())


def test_a_right_kernel_passes_and_kv_memory_stays_as_it_was(kv):
    content = [kv.fill(0, block, block) for block in range(4)]
    prove(TorchRows, kv)
    assert [kv.read(0, block) for block in range(4)] == content
