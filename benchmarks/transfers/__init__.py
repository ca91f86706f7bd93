# SPDX-License-Identifier: Apache-2.0
"""The benchmark of copies between KV memory and the pools."""
