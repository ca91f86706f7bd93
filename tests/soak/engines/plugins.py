# SPDX-License-Identifier: Apache-2.0
"""Installs the soak's plugins of vLLM without pip."""

import sys
from pathlib import Path
from types import ModuleType


def register(plugin: ModuleType, folder: Path) -> None:
    """Makes vLLM call the module's ``install`` in every process that this one starts."""
    name = plugin.__name__.replace(".", "_")
    metadata = folder / f"{name}-1.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(
        f"[vllm.general_plugins]\n{name} = {plugin.__name__}:install\n"
    )
    sys.path.append(str(folder))
