# SPDX-License-Identifier: Apache-2.0
"""Finds the code that a plugin or a program has put into a model, or into vLLM.

Such *foreign* code may obey any variable, so umbp cannot know what it computes.
"""

import functools
import importlib.metadata
import re
import sys
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from umbp.connector.identity.attributes import Parts, hooks, with_replaced_methods
from umbp.connector.vllm_compat.calls import keeps_kv, package_of

_LIBRARIES: Final = frozenset(
    {"vllm", "torch", "transformers", "transformers_modules", "umbp", None}
)
"""The packages that a manifest identifies. ``transformers_modules`` is a checkpoint's own code."""

_RUNNER: Final = "vllm.v1.worker."
_SEARCHED: Final = re.compile(
    r"vllm\.(model_executor|models|ir|kernels|_\w+_ops|lora\.(layers|ops)|v1\.(attention|worker))"
    r"(\..*)?(?<!\.registry)|torch(\._tensor|\.nn\.functional|\.nn\.modules\..*)?"
    r"|transformers\.models\.\w+\.modeling_\w+"
)
"""The modules that load a model, that run it, and that it computes with."""

_CALLABLES: Final = frozenset(
    {FunctionType, MethodType, functools.partial, staticmethod, classmethod, property}
)


class _Members(NamedTuple):
    """What a module or a class had. ``kept`` keeps the ids of its functions from being reused."""

    ids: tuple[int, ...]
    kept: list[object]
    classes: list[type]
    patches: dict[str, object]


_searches: Final[dict[object, _Members]] = {}


def patches(parts: Parts) -> dict[str, object]:
    """Returns the foreign hooks and functions, by where they are.

    They are in a model's parts, in their classes, or in vLLM and PyTorch.
    """
    found: dict[str, object] = {}
    classes = _classes(parts)
    # The manifest has the source of the parts' classes, and so that of the functions beside them.
    modules = {kind.__module__ for kind in classes}
    for path, part, replaced in with_replaced_methods(parts):
        added = hooks(part) + [one for one in replaced if not _is_method(one, part)]
        for at, one in enumerate(filter(_is_foreign, added)):
            found[f"{path} ({at})" if at else path] = one
        for name, one in vars(part).items():
            if type(one) in _CALLABLES and _module_of(one) not in modules and _is_added(one):
                found[f"{path}.{name}"] = one
    for module in map(sys.modules.get, filter(_is_searched, list(sys.modules))):
        if isinstance(module, ModuleType):
            search = _search(module)
            found |= search.patches
            classes.update(search.classes)
    for kind in classes:
        found |= _search(kind).patches
    return found


def own_class(parts: Parts) -> str | None:
    """Returns the name of a foreign class of a part, if any. A configuration computes nothing."""
    kinds = _classes({path: part for path, part in parts.items() if not path.endswith(".config")})
    own = (kind for kind in kinds if _is_added(kind) and package_of(kind) != _platform())
    return min((kind.__name__ for kind in own), default=None)


def in_doubt(found: dict[str, object]) -> str | None:
    """Returns the first of these ``patches`` that its source does not identify, if any.

    It does for the kernels of the device's platform, and for a program's patch of vLLM's runner,
    which gives the model its input. A plugin patches the runner to reach the model.
    """
    packages = {at: _packages(one) - _LIBRARIES - {_platform()} for at, one in found.items()}
    return min(
        (at for at, of in packages.items() if (of & _plugins() if at.startswith(_RUNNER) else of)),
        default=None,
    )


def _platform() -> str | None:
    from vllm.platforms import current_platform

    return package_of(type(current_platform))


def _packages(code: Any) -> set[str | None]:
    """Returns the packages of a callable and of what it decorates, except Python's own."""
    own = set() if (package := package_of(code)) in sys.stdlib_module_names else {package}
    return own if (inner := _inner(code)) is None else own | _packages(inner)


def _module_of(function: object) -> object:
    return getattr(function, "__globals__", {}).get("__name__")


def _inner(code: Any) -> Any:
    if isinstance(code, property):
        return code.fget
    return None if isinstance(code, functools.partial) else getattr(code, "__wrapped__", None)


def _classes(parts: Parts) -> set[type]:
    return {base for kind in set(map(type, parts.values())) for base in kind.__mro__}


def _search(owner: ModuleType | type) -> _Members:
    """Searches a module or a class, unless it is as at the last search. vLLM has thousands."""
    ids = tuple(map(id, vars(owner).values()))
    if (last := _searches.get(owner)) and last.ids == ids and not last.patches:
        return last
    path = f"{owner.__module__}.{owner.__qualname__}" if isinstance(owner, type) else owner.__name__
    members = vars(owner).copy()
    functions = {name: one for name, one in members.items() if type(one) in _CALLABLES}
    classes = [one for one in members.values() if issubclass(type(one), type)]
    home = path.partition(".")[0]
    imports = not (home == "vllm" and isinstance(owner, type))  # No class of vLLM does.
    found = {
        f"{path}.{name}": one
        for name, one in functions.items()
        if _is_foreign(one, trusts_installed=imports, home=home) and not _is_in_python(name, one)
    }
    own = [kind for kind in classes if kind.__module__ == path]
    _searches[owner] = search = _Members(ids, [*functions.values()], own, found)
    return search


@functools.cache
def _is_searched(module: str) -> bool:
    return bool(_SEARCHED.fullmatch(module))


def _is_in_python(name: str, function: object) -> bool:
    """Returns whether a function replaces one of Python's, which vLLM has only imported."""
    return any(
        getattr(module, "__dict__", {}).get(name) is function
        for path, module in sys.modules.copy().items()
        if path.partition(".")[0] in sys.stdlib_module_names
    )


def _is_method(function: object, part: object) -> bool:
    """Returns whether ``function`` is a bound method that the class of ``part`` has itself."""
    own = getattr(type(part), getattr(function, "__name__", ""), None)
    return own is not None and own is getattr(function, "__func__", None)


def _is_added(code: Any) -> bool:
    """Like ``_is_foreign``, for a place where vLLM also has what it imports from any library."""
    return _is_foreign(code, trusts_installed=True)


def _is_foreign(code: Any, *, trusts_installed: bool = False, home: str = "vllm") -> bool:
    is_known = all(one == home or _is_library(one, trusts_installed) for one in _packages(code))
    return not (is_known or keeps_kv(code) or keeps_kv(_inner(code)))


@functools.cache
def _is_library(package: str | None, trusts_installed: bool) -> bool:
    """Returns whether a package is one of those that vLLM itself may use."""
    if package in _LIBRARIES or str(package).startswith("namedtuple_"):
        return True
    if package in _plugins() or package == "__main__":
        return False
    module = sys.modules.get(str(package))  # Generated code has none.
    if trusts_installed and (module is None or "-packages/" in repr(module)):
        return True
    statement = re.compile(rf"^\s*(import|from) {re.escape(str(package))}\b", re.MULTILINE)
    modules = [one for name, one in list(sys.modules.items()) if name.startswith("vllm.")]
    files = (Path(getattr(one, "__file__", None) or "") for one in modules)
    sources = (one.read_text("latin-1") for one in files if one.suffix == ".py" and one.is_file())
    return any(statement.search(one) for one in sources if str(package) in one)


@functools.cache
def _plugins() -> frozenset[str]:
    groups = ("vllm.general_plugins", "vllm.platform_plugins")
    points = (one for group in groups for one in importlib.metadata.entry_points(group=group))
    return frozenset(one.module.partition(".")[0] for one in points) - {"vllm", "umbp"}
