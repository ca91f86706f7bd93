# SPDX-License-Identifier: Apache-2.0
"""A GPU computes the sums that a CPU does, with torch and with the Triton kernel. Needs no MORI."""

import numpy as np
import pytest
import torch

from umbp.backends.copying.word_sums import fastest_summer, word_sums

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]


@pytest.mark.parametrize("shape", [(1, 8), (7, 1001), (500, 20_008), (15, 2 << 20), (1, 40 << 20)])
def test_a_gpu_has_the_sums_of_a_cpu(shape):
    rows = torch.from_numpy(np.random.default_rng(0).integers(0, 256, shape, np.uint8))
    device = torch.device("cuda", torch.cuda.current_device())
    fastest = fastest_summer(shape[1], device)
    assert (fastest is word_sums) == bool(shape[1] % 8), "the kernel does not work"
    for summer in (word_sums, fastest):
        assert torch.equal(summer(rows.to(device)).cpu(), word_sums(rows))
