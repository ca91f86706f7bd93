# SPDX-License-Identifier: Apache-2.0
"""Benchmarks of the time that umbp takes to decide, without any copying."""
