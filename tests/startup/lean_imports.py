# SPDX-License-Identifier: Apache-2.0
"""Shortens work that tests repeat: imports of PyTorch and transformers, and searches for plugins.

Results that depend only on the installed packages are kept in Python's cache of bytecode.
"""

import os
import sys
from contextlib import suppress
from importlib.util import cache_from_source


def load_without_source_lookups(execute, utils):
    """For each operator, PyTorch reads and searches source files, and keeps only a line number."""

    def get_source(stacklevel):
        frame = sys._getframe(stacklevel)
        return f"{frame.f_code.co_filename}:{frame.f_lineno}"

    execute(utils)
    utils.get_source = get_source


def load_with_kept_results(execute, utils):
    _load_with_kept_distributions(execute, utils)
    _keep_import_structure(utils)


def _keep_import_structure(utils):
    """transformers reads all of its models' files to list their names."""
    define = utils.define_import_structure

    def define_once(module_path, prefix=None):
        if os.path.basename(module_path) != "models":
            return define(module_path, prefix)
        return _kept(
            utils.__file__, (str(module_path), prefix), lambda: define(module_path, prefix)
        )

    utils.define_import_structure = define_once


def _load_with_kept_distributions(execute, utils):
    """transformers lists the files of all installed packages."""
    from importlib import metadata

    original = metadata.packages_distributions
    metadata.packages_distributions = lambda: _kept(utils.__file__, _installed(), original)
    try:
        execute(utils)
    finally:
        metadata.packages_distributions = original


def keep_entry_points():
    """Each search for a backend reads a file of every installed package, in about 40 ms."""
    from importlib import metadata

    search, found = metadata.entry_points, {}

    def entry_points(**selection):
        key = repr((selection, sys.path, _installed()))
        if key not in found:
            found[key] = search(**selection)
        return found[key]

    metadata.entry_points = entry_points


def _installed():
    found = []
    for folder in sys.path:
        with suppress(OSError):
            names = os.listdir(folder or ".")
            found += sorted(one for one in names if one.endswith((".dist-info", ".egg-info")))
    return found


def _kept(source, key, compute):
    import hashlib  # Not above, where every small program would pay for them.
    import pickle

    digest = hashlib.sha256(repr((key, os.stat(source).st_mtime_ns)).encode()).hexdigest()
    path = f"{cache_from_source(source)}.{digest[:16]}.pickle"
    with suppress(OSError), open(path, "rb") as file:
        return pickle.load(file)
    result = compute()
    with suppress(OSError):
        with open(draft := f"{path}.{os.getpid()}", "wb") as file:
            pickle.dump(result, file)
        os.replace(draft, path)
    return result
