# SPDX-License-Identifier: Apache-2.0
"""Decides which objects a pool keeps, and where. Start with ``base.py``."""
