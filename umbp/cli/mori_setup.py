# SPDX-License-Identifier: Apache-2.0
"""``umbp mori-setup``: makes an installed MORI usable."""


def mori_setup() -> int:
    """Build what MORI needs on NVIDIA GPUs, and list missing system packages.

    umbp then finds the built library by itself. With a PyTorch for ROCm, this command builds
    nothing. Exit status 0: MORI loads; 1: something is missing.
    """
    from umbp.backends.mori.set_up import set_up

    return set_up()
