# SPDX-License-Identifier: Apache-2.0
"""The benchmark of hits: how many prompt tokens vLLM still computes with each connector."""
