# SPDX-License-Identifier: Apache-2.0
"""Finds the code that a plugin or a program has put into a model, or into vLLM.

Code is *foreign* unless umbp can tell that all of it is from a library. Foreign code may obey any
variable, so umbp cannot know what it computes.
"""

import functools
import operator
import re
import sys
from collections.abc import Collection, Iterable
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import torch

from umbp.connector.identity import libraries
from umbp.connector.identity.attributes import Parts, hooks, with_replaced_methods
from umbp.connector.identity.origins import PYTHON, UNKNOWN, is_code, package, packages, pieces
from umbp.connector.vllm_compat.calls import keeps_kv

_RUNNER: Final = "vllm.v1.worker."
_SEARCHED: Final = re.compile(
    r"vllm\.(model_executor|models|ir|kernels|_\w+_ops|lora\.(layers|ops)|v1\.(attention|worker))"
    r"(\..*)?(?<!\.registry)|torch(\._tensor|\.nn\.functional|\.nn\.modules\..*)?"
    r"|transformers\.models\.\w+\.modeling_\w+"
)
"""The modules that load a model, that run it, and that it computes with."""

_GENERATED: Final = re.compile(r"__(?!call__)\w+__")
"""The methods that ``dataclass`` and its like write with ``exec``."""

_BYTECODE: Final = operator.attrgetter("__code__")


class _Members(NamedTuple):
    """What a module or a class had. ``kept`` keeps the ids of its code from being reused."""

    ids: tuple[int, ...]
    kept: list[object]
    functions: list[object]
    bytecode: list[object]
    classes: list[type]
    patches: dict[str, object]

    def still_describes(self, owner: ModuleType | type) -> bool:
        return self.ids == tuple(map(id, vars(owner).values())) and all(
            map(operator.is_, self.bytecode, map(_BYTECODE, self.functions))
        )


_searches: Final[dict[object, _Members]] = {}


def patches(parts: Parts) -> dict[str, object]:
    """Returns the foreign hooks, functions and classes, by where they are.

    They are in a model's parts, in their classes, or in vLLM, PyTorch and Transformers.
    """
    found: dict[str, object] = {}
    classes = _classes(parts)
    homes = {package(kind.__module__) for kind in classes}  # ``in_doubt`` judges the classes.
    for path, part, replaced in with_replaced_methods(parts):
        added = hooks(part) + [one for one in replaced if not _is_method(one, part)]
        # A bound method also holds the part, whose class is no patch.
        added = [x for x in added if _strangers_among([y for y in pieces(x) if y is not part], ())]
        for at, one in enumerate(added):
            found[f"{path} ({at})" if at else path] = one
        for name, one in vars(part).items():
            if callable(one) and _cannot_be_lent(_strangers(one, homes)):
                found[f"{path}.{name}"] = one
    for module in map(sys.modules.get, filter(_is_searched, list(sys.modules))):
        if isinstance(module, ModuleType):
            search = _search(module)
            found |= search.patches
            classes.update(search.classes)
    for kind in classes:
        found |= _search(kind).patches
    return found


def in_doubt(parts: Parts, found: dict[str, object]) -> str | None:
    """Returns the first of these ``patches`` that its source does not identify, or a foreign class.

    The source identifies the kernels of the device's platform, and a program's patch of vLLM's
    runner, which gives the model its input. A plugin patches the runner to reach the model.
    """
    known, plugins = {_platform()}, libraries.plugin_packages()
    strangers = {at: _strangers(one, known) for at, one in found.items()}
    places = [
        at for at, of in strangers.items() if (of & plugins if at.startswith(_RUNNER) else of)
    ]
    # A configuration computes nothing.
    kinds = _classes({path: part for path, part in parts.items() if not path.endswith(".config")})
    return min(places or (one.__name__ for one in kinds if _strangers(one, known)), default=None)


def _platform() -> str:
    from vllm.platforms import current_platform

    return package(type(current_platform).__module__)


def _classes(parts: Parts) -> set[type]:
    return {base for kind in set(map(type, parts.values())) for base in kind.__mro__}


def _search(owner: ModuleType | type) -> _Members:
    """Searches a module or a class, unless it is as at the last search. vLLM has thousands."""
    if (last := _searches.get(owner)) and not last.patches and last.still_describes(owner):
        return last
    module = str(owner.__module__ if isinstance(owner, type) else owner.__name__)
    path = f"{module}.{owner.__qualname__}" if isinstance(owner, type) else module
    members = vars(owner).copy()
    code = {name: pieces(one) for name, one in members.items() if is_code(one)}
    found = {
        f"{path}.{name}": members[name]
        for name, some in code.items()
        if (strangers := _strangers_among(some, {package(module)}))
        and not _is_own(owner, module, name, strangers)
        and not _is_in_python(name, members[name])
    }
    kept = [one for some in code.values() for one in some]
    functions: list[object] = [one for one in kept if type(one) is FunctionType]
    classes = [one for one in members.values() if issubclass(type(one), type)]
    _searches[owner] = search = _Members(
        ids=tuple(map(id, members.values())),
        kept=kept,
        functions=functions,
        bytecode=[*map(_BYTECODE, functions)],
        classes=[kind for kind in classes if kind.__module__ == path],
        patches=found,
    )
    return search


def _is_own(owner: ModuleType | type, module: str, name: str, strangers: set[str]) -> bool:
    """Returns whether the source of ``owner`` explains why it has code of these packages."""
    is_record = isinstance(owner, type) and not issubclass(owner, torch.nn.Module | torch.Tensor)
    if is_record and _GENERATED.fullmatch(name):
        strangers = strangers - {UNKNOWN}
    if not (strangers := strangers - libraries.imports(module)):
        return True
    if module == "torch" or _cannot_be_lent(strangers):  # Its source lacks the names of operators.
        return False
    # Optional kernels are kept in variables, and ``torch.compile`` adds new names to a module.
    is_new = not isinstance(owner, type) and not libraries.mentions(module, name)
    return is_new or (package(module) != "torch" and name in libraries.variables(module))


@functools.cache
def _is_searched(module: str) -> bool:
    return bool(_SEARCHED.fullmatch(module))


def _is_in_python(name: str, function: object) -> bool:
    """Returns whether a function replaces one of Python's, which vLLM has only imported."""
    return any(
        getattr(module, "__dict__", {}).get(name) is function
        for path, module in sys.modules.copy().items()
        if package(path) == PYTHON
    )


def _is_method(function: object, part: object) -> bool:
    """Returns whether ``function`` is a bound method that the class of ``part`` has itself."""
    own = getattr(type(part), getattr(function, "__name__", ""), None)
    return own is not None and own is getattr(function, "__func__", None)


def _cannot_be_lent(strangers: Iterable[str]) -> bool:
    return not all(map(libraries.may_lend, strangers))


def _strangers(code: Any, known: Collection[str] = ()) -> set[str]:
    """Returns the packages of some code that are neither libraries nor ``known``."""
    return _strangers_among(pieces(code), known)


def _strangers_among(some: list[object], known: Collection[str]) -> set[str]:
    origins = {name for one in some for name in packages(one) if name not in known}
    strangers = {name for name in origins if not libraries.is_library(name)}
    return set() if strangers and any(map(keeps_kv, some)) else strangers
