# SPDX-License-Identifier: Apache-2.0
"""What a host has, and whether pools fit into it. Knows no backend, and imports no PyTorch.

A backend describes its pools with a ``Footprint``. ``checks`` compares that with the ``Machine``,
and ``pool_size`` chooses a size from it. The engine and the doctor print what these two find.
"""
