# SPDX-License-Identifier: Apache-2.0
"""What an engine's KV is: its cache groups, its bytes, and the ranks that hold them."""
