# SPDX-License-Identifier: Apache-2.0
"""Host memory for objects: its size, its allocation, and the pool that copies to and from it."""
