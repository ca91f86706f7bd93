# SPDX-License-Identifier: Apache-2.0
"""What runs in vLLM's scheduler process.

It gathers facts for the core, and carries out commands. Begin with ``side``.
"""
