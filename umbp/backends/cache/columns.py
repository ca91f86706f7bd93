# SPDX-License-Identifier: Apache-2.0
"""Arrays with one number for each slot."""

import numpy as np
import numpy.typing as npt


def column(length: int, dtype: npt.DTypeLike) -> memoryview:
    """Returns zeros that take no memory until they are used.

    Python reads and writes single items of a ``memoryview`` twice as fast as those of an array.
    """
    return np.zeros(length, dtype).data
