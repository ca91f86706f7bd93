# SPDX-License-Identifier: Apache-2.0
"""Reads an engine's options, and refuses one that cannot work with umbp."""
