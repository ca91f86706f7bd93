# SPDX-License-Identifier: Apache-2.0
"""Reads from umbp's source where it changes something that is not its own.

vLLM's objects have no types in umbp, so a write counts if either of two signs says so. Its object
comes from another library, from an argument without a type, or from a view of vLLM. Or no class of
umbp has a field of that name.
"""

import ast
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

WRITES, REPLACES, FINDS = "writes", "replaces", "finds"
COMPUTED = "<computed>"
"""Stands for a name that the source does not spell out."""

_MEETS_VLLM = ("connector/", "doctor/", "demo/engine.py")
"""Elsewhere, an argument without a type is JSON or an object of MORI."""
_UNTYPED = re.compile(r"\b(Any|object|type|ModuleType)\b")
_VLLM_FIELDS = {"_scheduler", "_manager", "_worker", "vllm_config", "_vllm_config", "block_pool"}
"""Under these names, objects of umbp keep those of vLLM."""
_WRAPPERS = {"intercept", "intercept_class"}
_SETTERS = {"setattr", "delattr", "__setattr__", "__delattr__"}
_MUTATORS = {
    *("add", "append", "appendleft", "clear", "discard", "extend", "insert", "pop", "popitem"),
    *("popleft", "remove", "reverse", "setdefault", "sort", "update", "__setitem__", "__delitem__"),
    *("setitem", "delitem"),
}
_PASS_ON = {"getattr", "vars", "type", "cast", "next", "iter", "copy", "unwrap", "import_module"}
_KEEP_ITEMS = {"list", "tuple", "sorted", "reversed", "enumerate", "zip", "filter"}
_STACK = {"currentframe", "_getframe", "_current_frames", "f_back", "f_locals", "walk_stack"}
_HEAP = {"get_objects", "get_referrers"}
_KINDS = {
    *(ast.Import, ast.ImportFrom, ast.FunctionDef, ast.arg, ast.Attribute, ast.Subscript, ast.Call),
    *(ast.Assign, ast.AnnAssign, ast.NamedExpr, ast.For, ast.comprehension, ast.withitem),
}


class Change(NamedTuple):
    """``how`` is a field of ``Hook``. ``owner`` is set if the source names vLLM's class."""

    path: str
    line: int
    how: str
    name: str
    owner: str = ""


class Package:
    """The parsed files of umbp, by their paths below the package."""

    def __init__(self, root: Path) -> None:
        files = sorted(root.rglob("*.py"))
        trees = {one.relative_to(root).as_posix(): ast.parse(one.read_bytes()) for one in files}
        self.paths = list(trees)
        self.fields: set[str] = set()
        self.untyped_results: set[str] = set()
        self.methods: set[str] = set()
        self._nodes = {path: _nodes_by_scope(tree) for path, tree in trees.items()}
        for path, tree in trees.items():
            if not path.endswith("scheduler/views.py"):  # Its classes describe those of vLLM.
                self._learn(path, tree)

    def _learn(self, path: str, tree: ast.Module) -> None:
        for kind in (one for one in tree.body if isinstance(one, ast.ClassDef)):
            self.fields.update(_declared(kind))
        for node in itertools.chain.from_iterable(self._nodes[path]):
            if isinstance(node, ast.Attribute):
                if isinstance(node.ctx, ast.Store) and _is_self(node.value):
                    self.fields.add(node.attr)
            elif isinstance(node, ast.FunctionDef):
                self.methods.add(node.name)
                if path.startswith(_MEETS_VLLM) and getattr(node.returns, "id", "") == "Any":
                    self.untyped_results.add(node.name)

    def changes(self, path: str, source: str | None = None) -> list[Change]:
        """Reads one file, or ``source`` in its place."""
        scopes = self._nodes[path] if source is None else _nodes_by_scope(ast.parse(source))
        return sorted(set(_File(self, path, scopes).changes()))


class _File:
    def __init__(self, package: Package, path: str, scopes: list[list[ast.AST]]) -> None:
        self._package, self._path, self._scopes = package, path, scopes
        self._meets_vllm = path.startswith(_MEETS_VLLM)
        self._imports = dict(_imports(itertools.chain.from_iterable(scopes)))
        self._foreign_fields: set[str] = set()
        self._foreign: set[str] = set()
        self._inner: dict[str, str] = {}  # Variables that stand for a field of a foreign object.
        self._bound: dict[str, ast.expr] = {}
        self._opaque: set[str] = set()  # Arguments that may be any container of vLLM.

    def changes(self) -> Iterator[Change]:
        for nodes in self._scopes:  # A method may use a field that a later one sets.
            self._follow(nodes)
        tops = (nodes[0] for nodes in self._scopes)
        outer = [one for one in tops if isinstance(one, ast.Assign | ast.AnnAssign)]
        for nodes in self._scopes:
            self._follow(outer + nodes)
            for node in nodes:
                for how, name, owner in self._changes(node):
                    origin = self._origin(owner)
                    known = origin.rpartition(".")[2] if origin.startswith("vllm.") else ""
                    yield Change(self._path, node.lineno, how, name, known)

    # ------------------------------------------------------------ whose object is it?

    def _follow(self, nodes: list[ast.AST]) -> None:
        self._foreign, self._opaque, self._inner, self._bound = set(), set(), {}, {}
        for node in nodes:
            if isinstance(node, ast.arg) and node.arg not in ("self", "cls"):
                self._foreign.update([node.arg] if self._is_untyped(node.annotation) else [])
                self._opaque.update([node.arg] if _text(node.annotation) in ("", "Any") else [])
            elif isinstance(node, ast.AnnAssign) and self._is_untyped(node.annotation):
                name = _text(node.target)
                self._foreign.add(name)
                if name.startswith("self.") or node.value is None:
                    self._foreign_fields.add(name.removeprefix("self."))
        pairs = [pair for node in nodes for pair in _bindings(node)]
        for target, value in pairs * 2:
            if isinstance(target, ast.Name):
                self._bound[target.id] = value
            if self._is_foreign(value):
                if isinstance(target, ast.Name):
                    self._foreign.add(target.id)
                    if name := self._field(value):
                        self._inner[target.id] = name
                elif isinstance(target, ast.Attribute) and _is_self(target.value):
                    self._foreign_fields.add(target.attr)

    def _is_untyped(self, annotation: ast.expr | None) -> bool:
        text = re.sub(r"\b(dict|Mapping)\[str, .*", "", _text(annotation) or "Any")  # JSON.
        kinds = re.findall(r"[\w.]+", text)
        origins = [self._imports.get(kind.partition(".")[0], "") for kind in kinds]
        return any(one.startswith("vllm") or ".views" in one for one in origins) or (
            self._meets_vllm and any(map(_UNTYPED.fullmatch, kinds))
        )

    def _origin(self, node: ast.expr | None) -> str:
        """Returns the full name of something that the file imports."""
        if isinstance(node, ast.Attribute):
            return f"{outer}.{node.attr}" if (outer := self._origin(node.value)) else ""
        return self._imports.get(node.id, "") if isinstance(node, ast.Name) else ""

    def _is_foreign(self, node: ast.expr) -> bool:
        match node:
            case ast.Name(id=name):
                return name in self._foreign or not self._imports.get(name, "umbp").startswith(
                    "umbp"
                )
            case ast.Attribute(attr=name) if self._meets_vllm and name in _VLLM_FIELDS:
                return True
            case ast.Attribute(value=owner, attr=name) if _is_self(owner):
                is_own = name in self._package.fields or name in self._package.methods
                return name in self._foreign_fields or (self._meets_vllm and not is_own)
            case ast.Attribute(value=owner) | ast.Subscript(value=owner) | ast.Starred(value=owner):
                return self._is_foreign(owner)
            case ast.Call(func=function, args=arguments):
                name, origin = self._called(node), self._origin(function)
                if name in _PASS_ON | _KEEP_ITEMS:
                    return name == "import_module" or any(map(self._is_foreign, arguments))
                if origin and not origin.startswith(("umbp", "vllm", "sys.modules")):
                    return False  # Another library has made it for umbp.
                return name in self._package.untyped_results or self._is_foreign(function)
            case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.BoolOp(values=parts):
                return any(map(self._is_foreign, parts))
            case ast.IfExp(body=first, orelse=second):
                return self._is_foreign(first) or self._is_foreign(second)
            case ast.NamedExpr(value=value):
                return self._is_foreign(value)
        return False

    def _field(self, node: ast.expr) -> str:
        """Returns the name under which a foreign object has this one, if it does."""
        match node:
            case ast.Attribute(value=owner, attr=name) if self._is_foreign(owner):
                return name
            case ast.Subscript(value=owner):
                return self._field(owner)
            case ast.Call(args=[owner, *rest]) if self._called(node) in ("vars", "getattr"):
                name = self._names(rest[0])[0] if rest else "__dict__"
                return name if self._is_foreign(owner) else ""
            case ast.Name(id=name) if self._is_foreign(node):
                if self._meets_vllm and name in self._opaque:
                    return name
                return self._inner.get(name) or self._origin(node).rpartition(".")[2]
        return ""

    # ------------------------------------------------------------ what changes it?

    def _changes(self, node: ast.AST) -> Iterator[tuple[str, str, ast.expr | None]]:
        match node:
            case ast.Attribute(value=owner, attr=name, ctx=ast.Store() | ast.Del()):
                is_unknown = name not in self._package.fields
                if self._is_foreign(owner) or (is_unknown and not _is_self(owner)):
                    yield WRITES, name, owner
            case ast.Subscript(value=owner, ctx=ast.Store() | ast.Del()):
                if name := self._field(owner):
                    yield WRITES, name, None
            case ast.Attribute(attr=name) if name in _STACK | _HEAP:
                yield FINDS, name, None
            case ast.Call():
                yield from self._calls(node)

    def _calls(self, call: ast.Call) -> Iterator[tuple[str, str, ast.expr | None]]:
        called, origin, arguments = self._called(call), self._origin(call.func), call.args
        owner = call.func.value if isinstance(call.func, ast.Attribute) else None
        if called == "partial" and arguments:
            yield from self._calls(ast.Call(arguments[0], arguments[1:], call.keywords))
        elif called in _WRAPPERS | _SETTERS or origin.endswith("patch.object"):
            if (
                owner is not None
                and called.startswith("__")
                and _text(owner) not in ("object", "type")
            ):
                arguments = [owner, *arguments]
            target, name = (*arguments, None, None)[:2]
            if target is None or _text(target) not in ("self", "super()"):
                how = REPLACES if called in _WRAPPERS else WRITES
                yield from ((how, one, target) for one in self._names(name))
        elif origin.endswith("patch.multiple"):
            yield from ((WRITES, one.arg or COMPUTED, None) for one in call.keywords)
        elif origin.endswith(("mock.patch", "patch.dict")):
            yield from ((WRITES, one.rpartition(".")[2], None) for one in self._names(arguments[0]))
        elif origin == "inspect.stack" or called in _STACK | _HEAP:
            yield FINDS, called, None
        elif called in ("calling_object", "calling_owner"):
            yield from ((FINDS, one, None) for one in self._names(arguments[-1]))
        elif called in _MUTATORS and owner is not None:
            is_function = origin and not origin.startswith("vllm") and origin.count(".") == 1
            if name := self._field(arguments[0] if is_function and arguments else owner):
                yield WRITES, name, None
        elif origin.startswith("vllm") and called.startswith("register"):
            yield WRITES, "_registry", owner

    def _called(self, call: ast.Call) -> str:
        function = call.func
        if isinstance(function, ast.Name) and function.id in self._bound:  # Another name for it.
            function = self._bound[function.id]
        return (self._origin(function) or _text(function)).rpartition(".")[2]

    def _names(self, node: ast.expr | None, depth: int = 0) -> list[str]:
        """Returns the strings that an argument can be, also in a loop over constants."""
        match node:
            case ast.Constant(value=str(name)):
                return [name]
            case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.Set(elts=parts):
                return [name for part in parts for name in self._names(part, depth)]
            case ast.Starred(value=items):
                return self._names(items, depth)
            case ast.Name(id=name) if name in self._bound and depth < 3:
                return self._names(self._bound[name], depth + 1)
        return [COMPUTED]


def _nodes_by_scope(tree: ast.Module) -> list[list[ast.AST]]:
    return [
        [scope, *(one for one in ast.walk(scope) if type(one) in _KINDS)] for scope in _scopes(tree)
    ]


def _scopes(tree: ast.Module | ast.ClassDef) -> Iterator[ast.stmt]:
    """Yields each function with those inside it, and each other statement."""
    for node in tree.body:
        yield from _scopes(node) if isinstance(node, ast.ClassDef) else [node]


def _imports(nodes: Iterator[ast.AST]) -> Iterator[tuple[str, str]]:
    for node in nodes:
        if isinstance(node, ast.Import):
            for one in node.names:
                top = one.name.partition(".")[0]
                yield (one.asname, one.name) if one.asname else (top, top)
        elif isinstance(node, ast.ImportFrom):
            module = "umbp" if node.level else node.module
            yield from ((one.asname or one.name, f"{module}.{one.name}") for one in node.names)


def _bindings(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    match node:
        case ast.Assign(targets=targets, value=value):
            for target in targets:
                yield from _pairs(target, value)
        case ast.AnnAssign(value=ast.expr()) | ast.NamedExpr():
            yield from _pairs(node.target, node.value)
        case ast.For() | ast.comprehension():
            yield from _pairs(node.target, ast.Starred(node.iter))
        case ast.withitem(optional_vars=ast.expr()):
            yield from _pairs(node.optional_vars, node.context_expr)


def _pairs(target: ast.expr, value: ast.expr) -> Iterator[tuple[ast.expr, ast.expr]]:
    if not isinstance(target, ast.Tuple | ast.List):
        yield target, value
        return
    is_parallel = isinstance(value, ast.Tuple) and len(value.elts) == len(target.elts)
    for index, part in enumerate(target.elts):
        yield from _pairs(part, value.elts[index] if is_parallel else ast.Starred(value))


def _declared(kind: ast.ClassDef) -> Iterator[str]:
    for node in kind.body:
        if isinstance(node, ast.AnnAssign | ast.Assign):
            yield from (_text(one) for one in getattr(node, "targets", None) or [node.target])
        elif isinstance(node, ast.FunctionDef):
            yield from (node.name for one in node.decorator_list if _text(one).endswith(".setter"))


def _is_self(node: ast.expr) -> bool:
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def _text(node: ast.expr | None) -> str:
    return "" if node is None else ast.unparse(node)
