# SPDX-License-Identifier: Apache-2.0
"""A fleet on the clock, with and without a store: it grows, restarts, and routes blindly."""
