# SPDX-License-Identifier: Apache-2.0
"""Loads that overlap with the step that reads them. docs/pools.md explains them.

Both processes use ``engine``. The rest is in ``scheduler.overlap`` and ``worker.layers``.
"""
