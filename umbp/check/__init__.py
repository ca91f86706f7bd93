# SPDX-License-Identifier: Apache-2.0
"""Tests over HTTP whether a running vLLM answers right from restored KV."""
