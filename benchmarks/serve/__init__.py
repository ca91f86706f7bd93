# SPDX-License-Identifier: Apache-2.0
"""Times connectors as users run them: behind ``vllm serve``, with an HTTP client."""
