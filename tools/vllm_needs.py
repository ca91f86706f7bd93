# SPDX-License-Identifier: Apache-2.0
"""Lists everything that umbp needs from vLLM but the vLLM of this environment lacks.

This script reads umbp's source. It checks the names that umbp imports from vLLM, and the hooks
that umbp's connector implements. It also checks the table that every engine checks at its start.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import logging
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[1]
CONNECTOR = "umbp/connector/connector.py"
BASE_MODULE = "vllm.distributed.kv_transfer.kv_connector.v1.base"
BASE = "KVConnectorBase_V1"


class Need(NamedTuple):
    """One name that umbp imports from vLLM."""

    module: str
    name: str  # "" for the module itself
    place: str

    def __str__(self) -> str:
        return f"{self.module}.{self.name}" if self.name else self.module


def imports(root: Path) -> Iterator[Need]:
    """Yields every name that umbp imports from vLLM. ``root`` contains the package ``umbp``."""
    for path in sorted((root / "umbp").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            place = f"{path.relative_to(root)}:{getattr(node, 'lineno', 0)}"
            if isinstance(node, ast.Import):
                for alias in node.names:
                    if alias.name.partition(".")[0] == "vllm":
                        yield Need(alias.name, "", place)
            elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("vllm"):
                for alias in node.names:
                    yield Need(node.module or "", alias.name, place)


def is_there(need: Need) -> bool:
    """Says whether the name can be imported."""
    try:
        module = importlib.import_module(need.module)
        if need.name and not hasattr(module, need.name):
            importlib.import_module(f"{need.module}.{need.name}")
    except ImportError:
        return False
    return True


def hooks(source: str) -> tuple[list[str], dict[str, list[str]]]:
    """Reads umbp's connector class.

    Returns:
        The names of its base classes, and the parameters of each public method.
    """
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef) and BASE in map(ast.unparse, node.bases):
            return [ast.unparse(base) for base in node.bases], {
                method.name: [one.arg for one in (*method.args.args, *method.args.kwonlyargs)][1:]
                for method in node.body
                if isinstance(method, ast.FunctionDef) and not method.name.startswith("_")
            }
    raise SystemExit(f"vllm_needs: {CONNECTOR} has no class with the base {BASE}")


def compare_hooks(ours: dict[str, list[str]], bases: list[type[Any]]) -> dict[str, list[str]]:
    """Returns the differences between umbp's methods and vLLM's hooks."""
    theirs = {
        name: hook
        for base in bases
        for name, hook in inspect.getmembers(base)
        if not name.startswith("_") and (callable(hook) or isinstance(hook, property))
    }
    changed = []
    for name in ours.keys() & theirs.keys():
        if callable(theirs[name]):
            parameters = inspect.signature(theirs[name]).parameters
            expected = [one for one in parameters if one not in ("self", "args", "kwargs")]
            if expected != ours[name]:
                changed.append(f"{name}({', '.join(expected)})")
    return {
        "Hooks with other parameters": sorted(changed),
        "Methods of umbp's connector that are no hooks": sorted(ours.keys() - theirs.keys()),
        "Hooks that umbp does not implement": sorted(theirs.keys() - ours.keys()),
    }


def main() -> None:
    """Prints the names that vLLM lacks, then the hooks that differ."""
    logging.disable(logging.WARNING)
    import vllm

    from umbp.connector.vllm_compat import hooks as table

    missing = [f"{need} ({need.place})" for need in imports(ROOT) if not is_there(need)]
    lacking = list(table.missing_hooks(imports=True))
    names, ours = hooks((ROOT / CONNECTOR).read_text(encoding="utf-8"))
    bases = [getattr(importlib.import_module(BASE_MODULE), name) for name in names]
    print(f"== vLLM {vllm.__version__}")
    for title, found in {
        "Names that umbp imports and this vLLM lacks": missing,
        "Names of contributing/patches.md that all engines need and this vLLM lacks": [
            name for name, hook in lacking if hook.need is table.Need.ENGINE
        ],
        "Other names of that page that this vLLM lacks": [
            name for name, hook in lacking if hook.need is not table.Need.ENGINE
        ],
        **compare_hooks(ours, bases),
    }.items():
        text = ", ".join(found) or "none"
        print(textwrap.fill(f"{title}: {text}", 100, subsequent_indent="    "))


if __name__ == "__main__":
    sys.exit(main())
