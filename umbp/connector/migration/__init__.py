# SPDX-License-Identifier: Apache-2.0
"""Reads the options of vLLM's offloading connectors, and recognizes those of LMCache."""
