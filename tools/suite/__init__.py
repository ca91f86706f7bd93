# SPDX-License-Identifier: Apache-2.0
"""Lets several processes of pytest share the tests, and sums up what they have found."""
