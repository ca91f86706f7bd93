# SPDX-License-Identifier: Apache-2.0
"""Runs pytest in several environments, and sums up what it has found."""
