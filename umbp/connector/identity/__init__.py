# SPDX-License-Identifier: Apache-2.0
"""Identifies an engine as it runs, so that it restores only KV that it would compute itself.

``engine`` makes the manifest from ``namespace``, ``weights`` and ``settings``, and ``launchers``
takes out how the engine was started. ``handshake`` tells the scheduler, and ``stored`` compares it
with the KV on disk. ``adapters`` follows LoRA adapters, and ``epoch_watch`` other engines' resets.
``hiding`` keeps credentials out of what umbp writes.
"""
