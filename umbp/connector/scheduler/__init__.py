# SPDX-License-Identifier: Apache-2.0
"""What runs in vLLM's scheduler process.

It gathers facts for the core, and carries out commands. Begin with ``side``.
"""

from umbp.compat.imports import keep_old_names

keep_old_names(__name__)
