# SPDX-License-Identifier: Apache-2.0
"""Adapters and aliases that keep the programs and files of earlier releases working.

docs/upgrade.md lists what is public. Every layer may import this package, so it imports
none of them. An adapter that needs one is in that layer, such as ``umbp.backends.compat``.
"""
