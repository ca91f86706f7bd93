# SPDX-License-Identifier: Apache-2.0
"""Simulates engines: vLLM's real scheduler and umbp's real connector, under a virtual clock.

Only the GPU, the forward pass and the pool that stores objects are simulated. The GPU KV cache
holds one number per token. Every forward pass checks that the numbers it reads are those that the
model would have computed. Equal seeds give equal runs.
"""

import logging


def quiet() -> None:
    """Silences umbp's warnings and the lines that vLLM logs for every engine."""
    logging.getLogger("vllm").setLevel(logging.ERROR)
    logging.getLogger("umbp").setLevel(logging.CRITICAL)
