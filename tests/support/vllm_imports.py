# SPDX-License-Identifier: Apache-2.0
"""Says whether a test module can meet vLLM, by following its imports.

A module that cannot gives the same result with every vLLM, so one environment runs it for all: the
one that has MORI.
"""

import ast
import functools
from collections.abc import Iterator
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
        if path in seen or not path.is_file():
            continue
        seen.add(path)
        for name in _imports(path):
            if name.partition(".")[0] == "vllm":
                return True
            waiting += _files(name, path.parent)
    return False


@functools.cache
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
            names.update(arg.value for arg in node.args[:1] if isinstance(arg, ast.Constant))
    return frozenset(names)


def _files(name: str, beside: Path) -> Iterator[Path]:
    """Yields where a module of this project may be, and the packages around it."""
    parts = name.split(".")
    for folder in (beside, *_FOLDERS):
        if not (folder / parts[0]).is_dir() and not (folder / f"{parts[0]}.py").is_file():
            continue
        yield (folder / name.replace(".", "/")).with_suffix(".py")
        for end in range(1, len(parts) + 1):
            yield folder.joinpath(*parts[:end], "__init__.py")
