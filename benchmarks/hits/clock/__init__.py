# SPDX-License-Identifier: Apache-2.0
"""The benchmark of hits with a clock: agents wait for answers, and a miss lengthens the queue."""
