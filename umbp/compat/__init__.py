# SPDX-License-Identifier: Apache-2.0
"""Adapters and aliases that keep the programs and files of earlier releases working.

docs/compatibility.md lists what is public. Nothing else in umbp uses an old name.
"""
