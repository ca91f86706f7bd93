# SPDX-License-Identifier: Apache-2.0
"""The arguments of the command ``umbp``. Each command imports its package only when it runs."""
