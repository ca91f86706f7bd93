# SPDX-License-Identifier: Apache-2.0
"""umbp: a vLLM KV connector that offloads KV blocks to host memory and restores them."""

from umbp.utils.text import log_as_text

__version__ = "0.18.0"

__all__ = ["__version__"]

log_as_text()
