# SPDX-License-Identifier: Apache-2.0
"""The benchmark of answers from restored KV."""
