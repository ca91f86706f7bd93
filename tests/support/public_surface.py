# SPDX-License-Identifier: Apache-2.0
"""Lists what is public in the umbp that Python imports, one fact on each line.

python tests/support/public_surface.py > tests/releases/VERSION/surface.txt
"""

import enum
import importlib
import inspect
import sys

import attrs

from umbp.backends.registry import find_backend
from umbp.connector.start.config import ConnectorOptions

BACKENDS = ("distributed", "embedded", "memory", "shared", "standalone")
MODULES = (
    "umbp.backends.base",
    "umbp.backends.job_runner",
    "umbp.backends.layered",
    "umbp.backends.registry",
    "umbp.backends.shared_epoch",
    "umbp.errors",
    "umbp.keys",
    "umbp.options",
    "umbp.testing.conformance",
    "umbp.testing.harness",
    "umbp.testing.watched",
)
_DEFINED_IN = {
    "umbp.backends.base": ("umbp.backends.records",),
    "umbp.testing.conformance": ("umbp.testing",),
}


def options():
    """Yields ``option BACKEND NAME``. The connector's options are listed under ``memory``."""
    types = [("memory", ConnectorOptions)]
    types += [(name, find_backend(name).options_type) for name in BACKENDS]
    for backend, options_type in types:
        yield from (f"option {backend} {name}" for name in attrs.fields_dict(options_type))


def flags(command=None, path="umbp"):
    import typer

    from umbp.cli.main import app

    command = command or typer.main.get_command(app)
    yield f"flag {path} --help"
    for parameter in command.params:
        yield from (f"flag {path} {flag}" for flag in parameter.opts if flag.startswith("-"))
    for name, child in getattr(command, "commands", {}).items():
        yield from flags(child, f"{path} {name}")


def metrics(table="umbp.connector.reporting.metric_table"):
    for metric in importlib.import_module(table).METRICS:
        head = f"metric {metric.name} {metric.kind.value} {','.join(metric.own_labels)}"
        yield from (" ".join((head, *values)) for values in metric.samples.values())


def names():
    """Yields ``name MODULE PATH PARAMETER...`` for each public value and member of a class."""
    for module in MODULES:
        homes = (module, *_DEFINED_IN.get(module, ()))
        loaded = importlib.import_module(module)
        for name, value in list(vars(loaded).items()):
            is_own = str(getattr(value, "__module__", "")).startswith(homes)
            is_listed = name in (*getattr(loaded, "__all__", ()), *inspect.get_annotations(loaded))
            if name.startswith("_") or not (is_own or is_listed):
                continue
            yield " ".join(("name", module, name, *parameters(value)))
            for member in _members(value):
                found = parameters(getattr(value, member))
                yield " ".join(("name", module, f"{name}.{member}", *found))


def _members(value):
    if not inspect.isclass(value):
        return []
    found = value.__members__ if issubclass(value, enum.Enum) else vars(value)
    return [name for name in found if not name.startswith("_")]


def parameters(value):
    """Returns the names of parameters. ``*name`` is keyword-only, and ``name=`` has a default."""
    function = value.__init__ if inspect.isclass(value) else value
    if not inspect.isfunction(getattr(function, "__func__", function)):
        return []
    return [
        "*" * (one.kind is one.KEYWORD_ONLY) + name + "=" * (one.default is not one.empty)
        for name, one in inspect.signature(function).parameters.items()
        if name != "self" and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
    ]


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in (*options(), *flags(), *metrics(), *names()))
