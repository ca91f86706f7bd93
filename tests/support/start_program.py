# SPDX-License-Identifier: Apache-2.0
"""Runs a program as ``python PROGRAM`` does, and then imports what it would import later.

    python tests/support/start_program.py tests/faults/run_faults.py --help

Later imports are those inside functions, and strings such as ``"module.Class"``. Only the project's
own modules count, because a program may try a library that is not installed.
"""

import ast
import re
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

# Not umbp: it is installed, so its imports do not depend on a program's path.
FOLDERS: Final = ("benchmarks", "lab", "tests", "tools")
PEERS: Final = ("lmcache",)
"""The libraries that only a peer's own module imports, and that no environment has."""
CLASS: Final = re.compile(r"([a-z_]+)\.([A-Z][a-z]\w+)")


def start(root: Path, program: Path, arguments: list[str]) -> None:
    script = program / "__main__.py" if program.is_dir() else program
    sys.argv = [str(script), *arguments]
    sys.path[0] = str(script.parent)
    try:
        runpy.run_path(str(script), run_name="__main__")
    except SystemExit as ending:
        if ending.code:
            raise
    files = {path for folder in FOLDERS for path in (root / folder).rglob("*.py")}
    own = {"umbp", *(name for path in files for name in (path.stem, path.parent.name))}
    own -= sys.stdlib_module_names
    seen: set[Path] = set()
    # A module that runs as ``__main__`` leaves no trace in ``sys.modules``.
    waiting = {script, *(program.glob("*.py") if program.is_dir() else ())}
    while waiting := (waiting | (files & _loaded())) - seen:
        seen.add(path := waiting.pop())
        for module, statement in _later_imports(ast.parse(path.read_bytes())):
            if module.partition(".")[0] not in own:
                continue
            try:
                exec(compile(statement, f"{path}: {statement}", "exec"), {})
            except ModuleNotFoundError as error:
                if error.name not in PEERS:
                    raise


def _loaded() -> set[Path]:
    names = (getattr(module, "__dict__", {}).get("__file__") for module in [*sys.modules.values()])
    return {Path(name) for name in names if name}


def _later_imports(tree: ast.AST) -> Iterator[tuple[str, str]]:
    """Yields modules, each with a statement that imports from it."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            for inner in ast.walk(node):
                if isinstance(inner, ast.Import):
                    yield from ((alias.name, f"import {alias.name}") for alias in inner.names)
                elif isinstance(inner, ast.ImportFrom):
                    yield inner.module or "", ast.unparse(inner)
        elif isinstance(node, ast.Constant) and (named := CLASS.fullmatch(str(node.value))):
            yield named[1], f"from {named[1]} import {named[2]}"


if __name__ == "__main__":
    start(Path.cwd(), Path(sys.argv[1]).resolve(), sys.argv[2:])
