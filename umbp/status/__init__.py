# SPDX-License-Identifier: Apache-2.0
"""Says from the ``/metrics`` of running engines whether umbp helps. It needs no vLLM."""
