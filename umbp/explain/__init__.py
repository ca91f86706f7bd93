# SPDX-License-Identifier: Apache-2.0
"""Reads the reports of engines, and says why prompts get no hits."""
