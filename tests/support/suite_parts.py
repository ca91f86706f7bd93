# SPDX-License-Identifier: Apache-2.0
"""Divides the tests into the parts that ``tools/run_tests.py`` runs.

* ``profile``: tests that import vLLM. They run on its newest release.
* ``older``: those of them whose result can depend on the release. They run on each older one, too.
* ``shared``: tests that need MORI or never import vLLM. They run once, where MORI is.
* ``mori-new``: engines on each backend of MORI again, with the newest vLLM.
* ``search``: properties that never import vLLM. They compute for minutes, and wait for nothing.

Each part is divided again: ``make test`` runs the ``main`` tests, and CI then runs the ``rest``.
"""

import functools
from collections.abc import Container
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from vllm_imports import ROOT, meets_vllm

NEWEST_ONLY: Final = (
    # tests/cases runs these situations on the scheduler of every release.
    "e2e/",
    # These check umbp's own files, commands and records, and only pass through vLLM.
    "ops/",
    "property/test_exhaustive_admission.py",
    "property/test_exhaustive_worker.py",
    "property/test_fingerprints.py",
    "tools/test_control_plane_benchmark.py",
    "tools/test_conversations_benchmark.py",
    "tools/test_fresh_install.py",
    "tools/test_metrics_page.py",
    "tools/test_needle.py",
    "tools/test_options_page.py",
    "unit/backends/cache/",
    "unit/cli/test_demo_flow.py",
    "unit/cli/test_sim_cli.py",
    "unit/compat/",
    "unit/explain/",
    "unit/trace/",
)
"""Where all tests count as marked ``shared``."""
ON_EVERY_RELEASE: Final = ("e2e/test_engine_restore.py", "e2e/test_hybrid_restore.py")
"""The exceptions: they show that umbp works with a release's model runner and KV layouts."""
WITHOUT_VLLM: Final = ("unit/check/", "unit/sizing/")
"""Their command line can import vLLM, but only for other commands."""
MORI_ON_NEWEST: Final = (
    "e2e/test_engine_distributed.py",
    "e2e/test_engine_restore.py",
    "e2e/test_engine_standalone.py",
)

MAIN_FOLDERS: Final = ("cases/", "mutants/", "property/", "unit/")
NOT_MAIN: Final = (
    "e2e/test_check.py",
    "property/test_exhaustive.py",
    "unit/doctor/test_model_sizes.py",
)
"""The exceptions, which take long."""
ALSO_MAIN: Final = {
    "e2e/test_engine_restore.py": "*",
    "e2e/test_hybrid_restore.py": "*memory-qwen_small*",
    "e2e/test_engine_distributed.py": "test_an_engine_restores_what_it_stored",
    "e2e/test_engine_standalone.py": "test_what_one_engine_stores_another_restores",
    "tools/test_docs.py": "*",
    "tools/test_documented_configurations.py": "*",
    "tools/test_metrics_page.py": "*",
    "tools/test_options_page.py": "*",
    "tools/test_pages_stay_on_loopback.py": "*",
    "tools/test_tidy.py": "*",
}
"""Modules in other folders, each with a pattern for the names of its main tests."""


def parts_of(module: Path, markers: Container[str]) -> set[str]:
    """Returns the parts that a test of this module belongs to."""
    name = _name(module)
    if "mori" in markers:
        return {"shared", "mori-new"} if name in MORI_ON_NEWEST else {"shared"}
    if name.startswith(WITHOUT_VLLM) or not meets_vllm(module):
        return {"search" if name.startswith("property/") else "shared"}
    if "shared" in markers or (name.startswith(NEWEST_ONLY) and name not in ON_EVERY_RELEASE):
        return {"profile"}
    return {"profile", "older"}


def scope_of(module: Path, test: str, part: str) -> str:
    """Returns whether a test of this part belongs to ``main`` or to the ``rest``."""
    return "main" if fnmatchcase(test, _main_tests(module, part)) else "rest"


def may_have_tests(module: Path, part: str, scope: str | None) -> bool:
    """Returns whether a module must be collected. Importing all of them would take long."""
    if _main_tests(module, part) == {"main": "", "rest": "*"}.get(scope or ""):
        return False
    has_mori = _mentions_mori_mark(module) or _mentions_mori_mark(module.with_name("conftest.py"))
    return part in parts_of(module, ()) or (has_mori and part in parts_of(module, ("mori",)))


def _main_tests(module: Path, part: str) -> str:
    """Returns a pattern for the names of a module's main tests. An empty one matches none."""
    name = _name(module)
    is_old_vllm = part == "older" or (part == "shared" and name.startswith("e2e/"))
    if is_old_vllm or name in NOT_MAIN:
        return ""
    return "*" if name.startswith(MAIN_FOLDERS) else ALSO_MAIN.get(name, "")


@functools.cache
def _mentions_mori_mark(file: Path) -> bool:
    return file.is_file() and b"mark.mori" in file.read_bytes()


@functools.cache
def _name(module: Path) -> str:
    return module.resolve().relative_to(ROOT / "tests").as_posix()
