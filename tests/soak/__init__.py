# SPDX-License-Identifier: Apache-2.0
"""Random scenarios for the simulator, and ``make soak``, which runs new ones for a given time."""
