# SPDX-License-Identifier: Apache-2.0
"""Decides what the pool keeps."""
