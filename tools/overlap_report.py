# SPDX-License-Identifier: Apache-2.0
"""Lists the models of the installed vLLM whose own code rules out overlapped loads.

It loads no model. An engine also looks at the layers that it has built, and says so when it starts.
"""

import argparse
import ast
from collections import defaultdict

from umbp.connector.overlap.readers import imported_names, source_of, why_unsafe


def defining_modules(module: str, class_name: str) -> set[str]:
    """Returns where a class is defined. A package may have a definition for each platform."""
    path = source_of(module)
    if path is None or path.stem != "__init__":
        return {module}
    found = set()
    for node in ast.walk(ast.parse(path.read_bytes())):
        for one in node.names if isinstance(node, ast.ImportFrom) else ():
            if (one.asname or one.name) == class_name:
                found |= defining_modules(next(imported_names(node, module, path)), one.name)
    return found or {module}


def reasons() -> dict[str, set[str]]:
    """Returns, for each architecture that is no drafter, what rules out overlap on any platform."""
    from vllm.model_executor.models import registry

    return {
        name: {
            reason
            for module in defining_modules(model.module_name, model.class_name)
            if (reason := why_unsafe([module]))
        }
        for name, model in registry.ModelRegistry.models.items()
        if hasattr(model, "module_name") and name not in registry._SPECULATIVE_DECODING_MODELS
    }


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    found, names = reasons(), defaultdict(list)
    for name, causes in sorted(found.items()):
        if causes:
            names[tuple(sorted(causes))].append(name)
    print(f"{sum(map(len, names.values()))} of {len(found)} architectures load between steps:")
    for lines, architectures in names.items():
        print(", ".join(architectures), *lines, sep="\n    ")
    print("So do models that wrap one of these, and those with sparse attention.")


if __name__ == "__main__":
    main()
