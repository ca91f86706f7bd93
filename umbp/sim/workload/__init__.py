# SPDX-License-Identifier: Apache-2.0
"""Drives simulated engines with conversations and timed faults, for ``umbp sim``."""
