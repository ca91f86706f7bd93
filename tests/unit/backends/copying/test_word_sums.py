# SPDX-License-Identifier: Apache-2.0
"""The sums that a GPU computes keep their values, because fingerprints on disks depend on them."""

import numpy as np
import pytest
import torch
from fake_gpu import DEVICE, FakeGpu
from sum_kernel import interpret_sum_kernel

from umbp.backends.copying import triton_sums, word_sums

WORD = (1 << 64) - 1


def by_hand(row):
    total = 0
    for at in range(0, len(row), 8):
        word = int.from_bytes(row[at : at + 8], "little") + (at // 8 + 1) * 0x9E3779B97F4A7C15
        word &= WORD
        word = (word ^ word >> 30) * 0xBF58476D1CE4E5B9 & WORD
        word = (word ^ word >> 27) * 0x94D049BB133111EB & WORD
        total += word ^ word >> 31
    return total & WORD


@pytest.mark.parametrize("size", [0, 1, 8, 1001, 20_008])
def test_torch_sums_as_splitmix_does(monkeypatch, size):
    monkeypatch.setattr(word_sums, "PIECE_BYTES", 4000)
    rows = np.random.default_rng(size).integers(0, 256, (3, size), np.uint8)
    found = word_sums.word_sums(torch.from_numpy(rows)).tolist()
    assert [one & WORD for one in found] == [by_hand(row.tobytes()) for row in rows]


@pytest.mark.parametrize("is_right", [True, False])
def test_the_kernel_is_used_only_if_it_sums_as_torch_does(monkeypatch, caplog, is_right):
    FakeGpu(monkeypatch)
    interpret_sum_kernel(monkeypatch)
    monkeypatch.setattr(triton_sums, "STEP", word_sums.STEP + (not is_right))
    summer = word_sums.fastest_summer(20_008, DEVICE)
    assert summer is (triton_sums.kernel_sums if is_right else word_sums.word_sums)
    assert ("its sums differ" in caplog.text) is not is_right
