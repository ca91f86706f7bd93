# SPDX-License-Identifier: Apache-2.0
"""Reads the options of vLLM's own offloading connectors, so that users change only a name."""
