# SPDX-License-Identifier: Apache-2.0
"""Says which packages vLLM itself computes with, and which are its plugins."""

import ast
import functools
import importlib.metadata
import re
import sys
from pathlib import Path
from typing import Final

from umbp.connector.identity.origins import MOCK, PYTHON, file_of, package

CORE: Final = frozenset({PYTHON, "vllm", "torch", "transformers", "transformers_modules", "umbp"})
"""The packages that a manifest identifies. ``transformers_modules`` is a checkpoint's own code."""

_IMPORTERS: Final = re.compile(
    r"(vllm|transformers_modules|torch\.nn)(\..*)?|torch(\._tensor)?"
    r"|transformers\.(models\.\w+\.modeling_\w+|integrations\.hub_kernels)"
)
"""The modules whose imports are libraries. Transformers' trainer also imports those that patch."""

_IMPORT: Final = re.compile(
    r"^[ \t]*(?:import (\w+)|from (\w+)[\w.]* import )|import_module\(\s*f?[\"'](\w+)", re.MULTILINE
)
_PLUGIN_GROUPS: Final = ("vllm.general_plugins", "vllm.platform_plugins")


@functools.cache
def is_library(name: str) -> bool:
    """Returns whether a package is in ``CORE``, or is no plugin and one that these import."""
    if name in CORE or name in plugin_packages() or name in ("__main__", MOCK):
        return name in CORE
    return any(name in imports(one) for one in list(sys.modules) if _IMPORTERS.fullmatch(one))


def may_lend(name: str) -> bool:
    """Returns whether a library may have got code from a package: an installed or generated one."""
    if name in plugin_packages() or name in ("__main__", MOCK):
        return False
    return name not in sys.modules or "-packages/" in repr(sys.modules[name])


@functools.cache
def imports(module: str) -> frozenset[str]:
    """Returns the packages that a module's source imports."""
    lines = (line for line in _source(module).splitlines() if "import" in line)
    return frozenset(map("".join, _IMPORT.findall("\n".join(lines)))) - {"__main__"}


@functools.cache
def variables(module: str) -> frozenset[str]:
    """Returns the names that a module's source assigns, or imports from outside ``CORE``.

    Names that it also defines, as a function or a class, are not among them.
    """
    assigned, defined = set(), set()
    for node in ast.walk(ast.parse(_source(module))):
        match node:
            case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()):
                assigned.add(name)
            case ast.ImportFrom(level=0) if package(node.module) not in CORE:
                assigned.update(one.asname or one.name for one in node.names)
            case ast.FunctionDef() | ast.ClassDef():
                defined.add(node.name)
    return frozenset(assigned - defined)


@functools.cache
def mentions(module: str, name: str) -> bool:
    """Returns whether a module's source may use a name."""
    return name in (source := _source(module)) or not source


def _source(module: str) -> str:
    file = Path(file_of(module))
    return file.read_text("utf-8-sig", "replace") if file.suffix == ".py" and file.is_file() else ""


def active_plugins() -> dict[str, str]:
    """Returns the distribution and version of each plugin that vLLM loads in a worker, by name."""
    from vllm import envs

    allowed, found = envs.VLLM_PLUGINS, dict[str, set[str]]()
    for one in _plugins():
        if one.dist and (allowed is None or one.name in allowed):
            found.setdefault(one.name, set()).add(f"{one.dist.name} {one.dist.version}")
    return {name: ", ".join(sorted(versions)) for name, versions in found.items()}


@functools.cache
def plugin_packages() -> frozenset[str]:
    return frozenset(package(one.module) for one in _plugins())


def _plugins() -> list[importlib.metadata.EntryPoint]:
    """Returns the installed plugins, except those of vLLM itself and of umbp."""
    found = (
        one for group in _PLUGIN_GROUPS for one in importlib.metadata.entry_points(group=group)
    )
    return [one for one in found if package(one.module) not in ("vllm", "umbp")]
