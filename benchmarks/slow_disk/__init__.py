# SPDX-License-Identifier: Apache-2.0
"""First tokens with a throttled disk, beside vLLM alone."""
