# SPDX-License-Identifier: Apache-2.0
"""Divides the tests into the parts that ``tools/run_tests.py`` runs.

* ``profile``: tests that import vLLM. They run on its newest release.
* ``older``: those of them whose result can depend on the release. They run on each older one, too.
* ``shared``: tests that need MORI or never import vLLM. They run once, where MORI is.
* ``search``: properties that never import vLLM. They compute for minutes, and wait for nothing.
"""

from collections.abc import Container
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


def parts_of(module: Path, markers: Container[str]) -> set[str]:
    """Returns the parts that a test of this module belongs to."""
    name = module.resolve().relative_to(ROOT / "tests").as_posix()
    if "mori" in markers:
        return {"shared"}
    if not meets_vllm(module):
        return {"search" if name.startswith("property/") else "shared"}
    if "shared" in markers or (name.startswith(NEWEST_ONLY) and name not in ON_EVERY_RELEASE):
        return {"profile"}
    return {"profile", "older"}
