# SPDX-License-Identifier: Apache-2.0
"""Loads that overlap with the step that reads them. docs/overlap.md explains them.

``planner`` and ``rates`` run in the scheduler. ``loads`` and ``stages`` run in each worker.
"""
