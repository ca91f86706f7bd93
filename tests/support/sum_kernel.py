# SPDX-License-Identifier: Apache-2.0
"""Lets a ``FakeGpu`` run the Triton kernel for checksums."""

import triton.language as tl
from fake_gpu import _Kernel

from umbp.backends.copying import triton_sums


def interpret_sum_kernel(patch):
    patch.setattr(triton_sums, "_sum_tiles", _Kernel(triton_sums._sum_tiles))
    # Triton's own ``sum`` is compiled, too, so the interpreter cannot call it.
    patch.setattr(tl, "sum", lambda tile: tl.reduce(tile, 0, tl.standard._sum_combine))
