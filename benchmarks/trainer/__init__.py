# SPDX-License-Identifier: Apache-2.0
"""What umbp costs a program's calls, beside vLLM alone."""
