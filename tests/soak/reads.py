# SPDX-License-Identifier: Apache-2.0
"""Finds umbp's options, and the settings of vLLM that the connector reads, in the source."""

import ast
import dataclasses
import functools
import re
import typing
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import attrs
from vllm.config import VllmConfig
from vllm.envs import environment_variables

import umbp
from umbp.backends.registry import find_backend, installed_backends
from umbp.connector.start.config import ConnectorOptions

PACKAGE: Final = Path(umbp.__file__).parent
_OF_TOOLS: Final = ("dry_run.py", "pretend_gpu.py")
"""No engine runs these. They plan a model for the doctor."""
_OF_OTHER_OBJECTS: Final = (
    "block_size",
    "cache_hit_alignment_tokens",
    "manager_config",
    "seed",
    "type",
)
"""Cache groups, requests and devices have these, too."""
_BY_NAME: Final = ("getattr", "hasattr", "attrgetter")
_VARIABLE: Final = re.compile(r"[A-Z][A-Z0-9_]+")


def options() -> set[str]:
    """Returns the options of the connector and of umbp's own backends."""
    names = (one.name for one in installed_backends() if one.distribution == "umbp")
    kinds = (ConnectorOptions, *(find_backend(name).options_type for name in names))
    return {name for kind in kinds for name in attrs.fields_dict(kind)}


@functools.cache
def paths_of_settings() -> dict[str, list[str]]:
    """Returns for each field and property of vLLM's configuration the ways from ``VllmConfig``."""
    paths: dict[str, list[str]] = {}
    for path in _paths(VllmConfig, (), ""):
        paths.setdefault(path.rpartition(".")[2], []).append(path)
    return paths


def _paths(kind: object, parents: tuple[type, ...], prefix: str) -> Iterator[str]:
    for argument in typing.get_args(kind):
        yield from _paths(argument, parents, prefix)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and kind not in parents:
        for field in dataclasses.fields(kind):
            if not dataclasses.is_dataclass(field.type):  # A part that always exists is no setting.
                yield prefix + field.name
            yield from _paths(field.type, (*parents, kind), f"{prefix}{field.name}.")
        for name in dir(kind):
            is_property = isinstance(
                getattr(kind, name, None), property | functools.cached_property
            )
            if is_property or name.startswith("get_"):
                yield prefix + name


def connector_sources() -> dict[str, str]:
    files = sorted((PACKAGE / "connector").rglob("*.py"))
    return {
        file.relative_to(PACKAGE / "connector").as_posix(): file.read_text(encoding="utf-8")
        for file in files
        if file.name not in _OF_TOOLS
    }


def settings_read(sources: Mapping[str, str]) -> dict[str, set[str]]:
    """Returns the fields and variables that these sources read, each with its files.

    The source has few types of vLLM, so the name of an attribute decides. If other objects have
    that name, too, it counts only on one that looks like a configuration.
    """
    found: dict[str, set[str]] = {}
    for file, text in sources.items():
        tree = ast.parse(text)
        configs = _names_of_configs(tree)
        for node in ast.walk(tree):
            names = [
                name
                for owner, name in _attributes(node)
                if name in paths_of_settings()
                and (name not in _own_names() or _is_config(owner, configs))
            ]
            for name in (*names, *_variables(node, tree)):
                found.setdefault(name, set()).add(file)
    return found


def _attributes(node: ast.AST) -> Iterator[tuple[ast.expr, str]]:
    if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
        yield node.value, node.attr
    elif isinstance(node, ast.Call) and _last_name(node.func) in _BY_NAME:
        for path in _texts(node.args[:2]):
            yield from ((node.args[0], name) for name in path.split("."))


def _variables(node: ast.AST, tree: ast.Module) -> Iterator[str]:
    """Yields vLLM's variables wherever they are named, and others if they index an environment."""
    yield from (one for one in _texts([node]) if one in environment_variables)
    for owner, name in _attributes(node):
        if name in environment_variables or (_last_name(owner) == "envs" and name.isupper()):
            yield name
    match node:
        case (
            ast.Call(func=ast.Attribute(value=owner, attr="get"), args=[key, *_])
            | ast.Call(func=ast.Attribute(attr="getenv") as owner, args=[key, *_])
            | ast.Subscript(value=owner, slice=key)
            | ast.Compare(left=key, comparators=[owner])
        ) if _last_name(owner) in ("environ", "environment", "getenv"):
            constants = (value for name, value in _assignments(tree) if name == _last_name(key))
            yield from filter(_VARIABLE.fullmatch, _texts([key, *constants]))


def _names_of_configs(tree: ast.Module) -> set[str]:
    """Returns the variables that get a part of vLLM's configuration anywhere in a module."""
    steps = (path.split(".") for paths in paths_of_settings().values() for path in paths)
    parts = {name for path in steps for name in path if name.endswith("_config")} | {"vllm_config"}
    names = parts | {name.removesuffix("_config") for name in parts - _own_names()} | {"parallel"}
    assignments, count = list(_assignments(tree)), 0
    while count < (count := len(names)):
        names |= {name for name, value in assignments if _is_config(value, names)}
    return names


def _is_config(node: ast.expr | None, names: set[str]) -> bool:
    match node:
        case ast.Name(id=name):
            return name in names
        case ast.Call(args=[_, ast.Constant(value=str(name)), *_]) | ast.Attribute(attr=name):
            name = name.lstrip("_")
            return name.endswith("_config") and name in names
        case ast.IfExp(body=first, orelse=second) | ast.BoolOp(values=[first, second]):
            return _is_config(first, names) or _is_config(second, names)
    return False


def _assignments(tree: ast.Module) -> Iterator[tuple[str, ast.expr]]:
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                yield from zip(map(_last_name, targets), values, strict=False)
            case (
                ast.Assign(targets=[target], value=value)
                | ast.AnnAssign(target=target, value=ast.expr() as value)
                | ast.NamedExpr(target=target, value=value)
            ):
                yield _last_name(target), value


@functools.cache
def _own_names() -> set[str]:
    """Returns the fields, attributes and methods of umbp's classes that the connector may use."""
    names = set(_OF_OTHER_OBJECTS)
    for folder in ("connector", "backends", "fsm"):
        for file in (PACKAGE / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(node, ast.ClassDef):
                    names.update(_last_name(getattr(one, "target", one)) for one in node.body)
                elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                    names.update([node.attr] if _last_name(node.value) == "self" else ())
    return names


def _last_name(node: ast.AST) -> str:
    return next((getattr(node, one) for one in ("id", "attr", "name") if hasattr(node, one)), "")


def _texts(nodes: Iterable[ast.AST]) -> list[str]:
    constants = (one.value for one in nodes if isinstance(one, ast.Constant))
    return [one for one in constants if isinstance(one, str)]
