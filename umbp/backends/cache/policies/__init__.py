# SPDX-License-Identifier: Apache-2.0
"""Eviction policies, one in each file. ``base.py`` has their interface."""
