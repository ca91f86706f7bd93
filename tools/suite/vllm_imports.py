# SPDX-License-Identifier: Apache-2.0
"""Says whether a test module can meet vLLM, by following its imports.

A module that cannot gives the same result with every vLLM, so the releases between the oldest and
the newest leave it out.
"""

import ast
import functools
import os
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
# Where tests import the project's modules from, beside their own folder.
_FOLDERS: Final = tuple(
    ROOT / name for name in (".", "tests", "tests/support", "tests/unit", "tools", "benchmarks")
)


@functools.cache
def meets_vllm(module: Path) -> bool:
    """Returns whether a module, or any that it imports, imports vLLM.

    Imports inside functions count. So do those of ``conftest.py`` beside the module, since its
    fixtures may do anything.
    """
    seen: set[Path] = set()
    waiting = [module.resolve(), module.resolve().with_name("conftest.py")]
    while waiting:
        path = waiting.pop()
        if path in seen:
            continue
        seen.add(path)
        imports_vllm, files = _neighbours(path)
        if imports_vllm:
            return True
        waiting += files
    return False


@functools.cache
def _neighbours(path: Path) -> tuple[bool, frozenset[Path]]:
    """Returns whether a file imports vLLM itself, and the project's files that it imports."""
    names = _imports(path) if path.is_file() else frozenset()
    files = {file for name in names for file in _files(name, path.parent)}
    return any(name.partition(".")[0] == "vllm" for name in names), frozenset(files)


def _imports(path: Path) -> frozenset[str]:
    """Returns the modules that a file may import, by ``import`` or by ``import_module``."""
    names: set[str] = set()
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module is not None:
            names.add(node.module)
            names.update(f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module"):
            names.update(str(arg.value) for arg in node.args[:1] if isinstance(arg, ast.Constant))
    return frozenset(names)


@functools.cache
def _files(name: str, beside: Path) -> list[Path]:
    """Returns the file of a module of this project, and the packages around it."""
    parts = name.split(".")
    places = []
    for folder in (beside, *_FOLDERS):
        if os.path.isdir(f"{folder}/{parts[0]}") or os.path.isfile(f"{folder}/{parts[0]}.py"):
            places.append(f"{folder}/{'/'.join(parts)}.py")
            places += (
                f"{folder}/{'/'.join(parts[: end + 1])}/__init__.py" for end in range(len(parts))
            )
    return [Path(place) for place in places if os.path.isfile(place)]
