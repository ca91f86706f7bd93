# SPDX-License-Identifier: Apache-2.0
"""What tests and benchmarks run umbp in. It is not part of the wheel."""
