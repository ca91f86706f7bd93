# SPDX-License-Identifier: Apache-2.0
"""Replays a log of conversations under several policies."""
