# SPDX-License-Identifier: Apache-2.0
"""Says which tests ``tools/run_tests.py`` runs in which environment, and for which command.

A *part* is a kind of test in one environment:

* ``newest``: tests that import vLLM, on its newest release.
* ``oldest``: those of them whose result can depend on the release, on the oldest one.
* ``older``: the same tests, on the release before the newest.
  Of the properties, it repeats only the scenarios that have once failed.
* ``restore``: one real engine and the namespace of stored KV, on each other release.
* ``shared``: tests that need MORI or never import vLLM. They run once, where MORI is.
* ``mori-new``: engines on each backend of MORI again, with the newest vLLM.
* ``image``: one real engine and a few unit tests again, on the Python of vLLM's images.
* ``search``: properties that never import vLLM. They compute for minutes, and wait for nothing.

``SCOPES`` says which command runs a test of a part.
"""

import functools
from collections.abc import Container
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from vllm_imports import ROOT, meets_vllm

MAIN: Final = "main"
"""``make test``, which is meant to take 15 minutes on two slow cores."""
CI: Final = "ci"
"""What CI runs after it. With the set-up, both may take 55 minutes."""
REST: Final = "rest"
"""What only ``make test-all`` runs."""

SCOPES: Final = (
    # The releases between the oldest and the newest.
    (REST, "older", "*"),
    (REST, "restore", "*"),
    # It lets vLLM plan the memory of many models, which takes minutes.
    (REST, "*", "unit/doctor/test_model_sizes.py"),
    (CI, "image", "*"),
    # The oldest release: a real engine, its scheduler, and the places where umbp reaches into vLLM.
    (CI, "oldest", "e2e/test_engine_restore.py"),
    (CI, "oldest", "property/test_scheduler_machine.py"),
    (CI, "oldest", "cases/test_fake_shapes.py"),
    (CI, "oldest", "cases/test_resume_points.py"),
    (CI, "oldest", "cases/test_theme_05_hybrid.py"),
    (CI, "oldest", "cases/test_vllm_faults.py"),
    (CI, "oldest", "unit/connector/test_*patches.py"),
    (CI, "oldest", "unit/connector/test_groups.py::test_the_window_*"),
    (CI, "oldest", "unit/connector/test_kv_cache_access.py"),
    (CI, "oldest", "unit/connector/test_kv_events.py"),
    (CI, "oldest", "unit/connector/test_lazy.py"),
    (CI, "oldest", "unit/connector/test_namespace.py::test_each_change_*"),
    (CI, "oldest", "unit/connector/test_scheduler_lookups.py"),
    (CI, "oldest", "unit/connector/test_support.py"),
    (CI, "oldest", "unit/connector/test_vllm_compat.py"),
    (REST, "oldest", "*"),
    # Each backend restores.
    (CI, "shared", "e2e/test_engine_restore.py"),
    (MAIN, "*", "e2e/test_engine_restore.py"),
    (MAIN, "mori-new", "e2e/test_engine_distributed.py::test_an_engine_restores_what_it_stored"),
    (MAIN, "mori-new", "e2e/test_engine_standalone.py::test_what_one_engine_stores_another_*"),
    # Hybrids compute in bfloat16, which takes several times as long on most CPUs.
    (MAIN, "newest", "e2e/test_hybrid_restore.py::*memory-qwen_small*"),
    (CI, "newest", "e2e/test_hybrid_restore.py::*local_hit_ends*"),
    (CI, "newest", "e2e/test_hybrid_restore.py::test_two_continuations_*"),
    (CI, "newest", "e2e/test_hybrid_scheduling.py::*memory-lfm*"),
    (CI, "mori-new", "e2e/test_engine_standalone.py::test_a_hybrid_*"),
    (CI, "newest", "e2e/test_engine_points.py::*[[]gemma]"),
    (CI, "newest", "e2e/test_engine_points.py::test_a_request_that_lacks_room*[[]lfm]"),
    (REST, "*", "e2e/test_engine_points.py"),
    (REST, "*", "e2e/test_engine_drafter.py"),
    (REST, "*", "e2e/test_hybrid_*"),
    # Backend `shared`: one pair of engines, and two crashes of a server with a disk.
    (CI, "*", "e2e/test_engine_shared.py::test_each_restores_*"),
    (CI, "*", "e2e/test_engine_shared.py::test_a_reset_*"),
    (CI, "*", "e2e/test_engine_shared.py::test_a_stopped_server_*"),
    (CI, "*", "e2e/test_engine_shared.py::test_a_load_*"),
    (CI, "*", "e2e/test_engine_shared.py::test_a_killed_server_*-2]"),
    (REST, "*", "e2e/test_engine_shared.py"),
    # Each pause of a GPU needs an engine of its own.
    (CI, "newest", "e2e/test_engine_pauses.py::*late_load*memory*"),
    (CI, "newest", "e2e/test_engine_pauses.py::test_overlapped_*"),
    (REST, "*", "e2e/test_engine_pauses.py"),
    (REST, "*", "e2e/test_engine_huge_pages.py"),
    (CI, "newest", "e2e/test_engine_identity.py"),
    (REST, "*", "e2e/*::*hybrid*"),
    (REST, "*", "e2e/test_engine_lazy.py::*qwen_small*"),
    (REST, "*", "e2e/test_engine_stages.py::test_two_stages_recover_*"),
    # MORI's other engines run on the oldest release. Most others only repeat backend `memory`.
    (REST, "mori-new", "*"),
    (CI, "shared", "e2e/test_engine_distributed.py"),
    (CI, "shared", "e2e/test_engine_processes.py"),
    (CI, "shared", "e2e/test_engine_reset.py"),
    (CI, "shared", "e2e/test_engine_standalone.py"),
    (REST, "shared", "e2e/*"),
    # Each start of `vllm serve` or of the demo takes a minute or more.
    (CI, "*", "e2e/test_check.py::test_a_fault_of_loads_*"),
    (CI, "*", "e2e/test_demo.py::test_demo_restores_*"),
    (CI, "*", "e2e/test_served.py::*prefill_with_three_connectors*"),
    (REST, "*", "e2e/test_check.py"),
    (REST, "*", "e2e/test_engine_old_adapter.py::*0.9.0*"),
    (REST, "*", "e2e/test_engine_old_adapter.py::*0.10.0*"),
    (REST, "*", "e2e/test_engine_old_launchers.py::test_a_server_*"),
    (REST, "*", "e2e/test_demo.py"),
    (REST, "*", "e2e/test_kubernetes_manifest.py"),
    (REST, "*", "e2e/test_quickstart.py"),
    (REST, "*", "e2e/test_served*"),
    # These wait for MORI's 30 s.
    (REST, "*", "distributed/test_checksums.py::test_a_paused_writer_*"),
    (REST, "*", "standalone/test_standalone_stalls.py::*[[]long]"),
    # Each way to change a model, and the second model runner, which needs no help with seeds.
    (CI, "*", "e2e/test_changed_models.py::*[[]function-*"),
    (CI, "*", "e2e/test_changed_models.py::test_calls_that_change_nothing_*"),
    (REST, "*", "e2e/test_changed_*"),
    (REST, "*", "e2e/test_first_tokens.py"),
    # Each test of backend `shared` starts servers.
    (REST, "*", "unit/backends/sharing/test_shared_traffic.py"),
    (CI, "*", "unit/backends/sharing/test_shared_conformance.py"),
    (CI, "*", "unit/backends/sharing/test_shared_hangs.py"),
    (CI, "*", "unit/compat/test_old_shared.py"),
    (CI, "*", "unit/backends/host/test_huge_pools.py"),
    # Long runs of the tools and the benchmarks.
    (REST, "*", "e2e/test_engine_size*"),
    (REST, "*", "distributed/test_large_index.py::test_a_slow_*"),
    (REST, "*", "faults/*"),
    (REST, "*", "gpu/test_shared_gpu.py"),
    (REST, "*", "gpu/test_all_gpus.py"),
    (REST, "*", "routers/*"),
    (REST, "*", "ops/test_systemd.py"),
    (CI, "*", "soak/test_program.py::test_every_patch_*"),
    (REST, "*", "soak/test_program.py"),
    (REST, "*", "tools/test_control_plane_benchmark.py"),
    (REST, "*", "tools/test_hits_benchmark.py"),
    (REST, "*", "tools/test_slow_disk_benchmark.py"),
    (REST, "*", "tools/test_gpu_report_on_cpu.py"),
    (REST, "*", "tools/test_programs.py::test_a_program_starts_*"),
    # These would take `make test` beyond its time.
    (CI, "*", "property/test_disk_errnos.py"),
    (CI, "*", "property/test_exhaustive_*"),
    (CI, "*", "cases/test_adapter_changes.py::*[[]in step-*"),
    (CI, "*", "cases/test_adapter_changes.py::*[[]lazy-*"),
    (CI, "*", "cases/test_size_of_families.py"),
    (CI, "*", "cases/test_head_start.py::test_nor_does_one_with_a_real_models_cache*"),
    (CI, "*", "unit/backends/cache/disk/test_disk_claims.py"),
    (CI, "*", "unit/check/test_check_command.py"),
    (MAIN, "*", "cases/*"),
    (MAIN, "*", "mutants/*"),
    (MAIN, "*", "property/*"),
    (MAIN, "*", "unit/*"),
    # The manual.
    (MAIN, "*", "tools/test_docs.py"),
    (MAIN, "*", "tools/test_documented_*"),
    (MAIN, "*", "tools/test_main_release.py"),
    (MAIN, "*", "tools/test_*_page.py"),
    (MAIN, "*", "tools/test_pages_*"),
    (MAIN, "*", "tools/test_tidy.py"),
    (CI, "*", "*"),
)
"""Rows of a scope, a part and ``FILE`` or ``FILE::TEST``. The first row that matches counts.

``*`` matches any text. A run's ``.envs/logs/times-*.log`` names parts and tests in the same way.
"""

RELEASES_BETWEEN: Final = {"0.35.0": "older", "0.34.0": "restore", "0.33.0": "restore"}
"""The part for each supported release of vLLM that no profile has."""
ONE_RESTORE: Final = "e2e/test_engine_restore.py"
"""The engine of the parts ``restore`` and ``image``. Its tests share one engine."""
ON_OTHER_RELEASES: Final = (ONE_RESTORE, "unit/connector/identity/test_secrets.py")
"""The part ``restore``. The second module expects another namespace of each release."""
ON_IMAGE: Final = (
    ONE_RESTORE,
    "unit/test_",
    "unit/backends/host/",
    "unit/backends/sharing/test_shared_faults.py",
    "unit/backends/test_memory_backend.py",
    "unit/connector/identity/test_identity.py",
    "unit/sizing/test_log_formats.py",
    "unit/testing/test_failed_calls.py",
)
"""How the modules of the part ``image`` begin. The unit tests are close to the interpreter."""

ONLY_PROVED: Final = "property/test_exhaustive.py"
"""It is in no part, because ``make prove`` runs the same searches."""
_FINDINGS: Final = "property/test_soak_findings.py"

NEWEST_ONLY: Final = (
    # tests/cases runs these situations on the scheduler of every release.
    "e2e/",
    # These check umbp's own files, commands and records, and only pass through vLLM.
    "ops/",
    "property/test_exhaustive_admission.py",
    "property/test_exhaustive_worker.py",
    "property/test_fingerprints.py",
    "tools/test_control_plane_benchmark.py",
    "tools/test_fresh_install.py",
    "tools/test_metrics_page.py",
    "tools/test_options_page.py",
    "tools/test_slow_disk_benchmark.py",
    "unit/backends/cache/",
    "unit/cli/test_demo_flow.py",
    "unit/cli/test_sim_cli.py",
    "unit/compat/",
    "unit/explain/",
    "unit/trace/",
)
"""Where all tests count as marked ``shared``."""
ON_EVERY_RELEASE: Final = (
    "e2e/test_engine_restore.py",
    "e2e/test_hybrid_restore.py",
    "e2e/test_first_tokens.py",
    "e2e/test_engine_points.py",
    "e2e/test_engine_drafter.py",
)
"""The exceptions: they show that umbp works with a release's model runner and KV layouts."""
WITHOUT_VLLM: Final = ("unit/check/", "unit/sizing/")
"""Their command line can import vLLM, but only for other commands."""
WITH_RAY: Final = "routers/test_ray.py"
"""Only Ray imports vLLM there, and its release has no wheel for the Python that MORI runs on."""
MORI_ON_NEWEST: Final = (
    "e2e/test_engine_distributed.py",
    "e2e/test_engine_restore.py",
    "e2e/test_engine_standalone.py",
)


def parts_of(module: Path, markers: Container[str]) -> set[str]:
    """Returns the parts that a test of this module belongs to."""
    name = _name(module)
    if name == ONLY_PROVED:
        return set()
    if name == WITH_RAY:
        return {"newest"}
    if "mori" in markers:
        return {"shared", "mori-new"} if name in MORI_ON_NEWEST else {"shared"}
    image = {"image"} if name.startswith(ON_IMAGE) else set()
    if name.startswith(WITHOUT_VLLM) or not meets_vllm(module):
        return {"search" if name.startswith("property/") else "shared", *image}
    if "shared" in markers or (name.startswith(NEWEST_ONLY) and name not in ON_EVERY_RELEASE):
        return {"newest", *image}
    if name.startswith("property/") and name != _FINDINGS:
        return {"newest", "oldest"}
    restore = {"restore"} if name in ON_OTHER_RELEASES else set()
    return {"newest", "oldest", "older", *image, *restore}


def scope_of(module: Path, test: str, part: str) -> str:
    """Returns the scope of a test in this part."""
    return next(scope for scope, tests in _rows(module, part) if fnmatchcase(test, tests))


def may_have_tests(module: Path, part: str, scope: str | None) -> bool:
    """Returns whether a module must be collected. Importing all of them would take long."""
    if scope is not None and all(scope != one for one, _ in _rows(module, part)):
        return False
    has_mori = _mentions_mori_mark(module) or _mentions_mori_mark(module.with_name("conftest.py"))
    return part in parts_of(module, ()) or (has_mori and part in parts_of(module, ("mori",)))


@functools.cache
def _rows(module: Path, part: str) -> list[tuple[str, str]]:
    """Returns scopes with patterns for a module's tests, up to the first that takes all."""
    rows = []
    for scope, parts, pattern in SCOPES:
        files, _, tests = pattern.partition("::")
        if fnmatchcase(part, parts) and fnmatchcase(_name(module), files):
            rows.append((scope, tests or "*"))
            if not tests:
                break
    return rows


@functools.cache
def _mentions_mori_mark(file: Path) -> bool:
    return file.is_file() and b"mark.mori" in file.read_bytes()


@functools.cache
def _name(module: Path) -> str:
    return module.resolve().relative_to(ROOT / "tests").as_posix()
