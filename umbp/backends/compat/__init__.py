# SPDX-License-Identifier: Apache-2.0
"""Adapters and helpers for backends that were written for earlier releases."""
