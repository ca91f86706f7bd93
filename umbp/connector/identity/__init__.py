# SPDX-License-Identifier: Apache-2.0
"""Identifies an engine as it runs, so that it restores only KV that it would compute itself.

``engine`` makes the manifest from ``weights`` and ``settings``. ``stored`` compares it with the KV
on disk. ``changes`` follows new weights after the start, and ``adapters`` follows LoRA adapters.
``hiding`` keeps credentials out of what umbp writes.
"""
