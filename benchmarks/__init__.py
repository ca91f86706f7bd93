# SPDX-License-Identifier: Apache-2.0
"""umbp's benchmarks. README.md has the commands."""
