# SPDX-License-Identifier: Apache-2.0
"""Says which calls of pytest make up CI and ``make test-all``. Markers select their tests."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, NamedTuple

from setup_env import layout, vllm_release
from setup_env.runner import PROFILES, in_front, profile_environment

from suite.vllm_imports import meets_vllm

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

ANY: Final = "(privileged or network or not network)"
"""Matches every test. It names the markers whose tests run only if ``-m`` names them."""

RELEASES_BETWEEN: Final = ("0.35.0", "0.34.0", "0.33.0")
"""The supported releases of vLLM that no profile has, the newest first."""

ONE_RESTORE: Final = "tests/e2e/test_engine_restore.py"
"""Its tests share one engine."""
ON_OTHER_RELEASES: Final = (ONE_RESTORE, "tests/unit/connector/identity/test_secrets.py")
"""The second module expects another namespace of each release."""
NEWEST_ONLY: Final = (
    # tests/cases runs these situations on the scheduler of every release.
    "tests/e2e/",
    # These check umbp's own files, commands and records, and only pass through vLLM.
    "tests/ops/",
    "tests/property/test_exhaustive",
    "tests/property/test_fingerprints.py",
    "tests/tools/test_control_plane_benchmark.py",
    "tests/tools/test_fresh_install.py",
    "tests/tools/test_metrics_page.py",
    "tests/tools/test_options_page.py",
    "tests/tools/test_slow_disk_benchmark.py",
    "tests/unit/backends/cache/",
    "tests/unit/check/",
    "tests/unit/cli/test_demo_flow.py",
    "tests/unit/compat/",
    "tests/unit/explain/",
    "tests/unit/sizing/",
    "tests/unit/trace/",
)
"""Where all tests that meet vLLM count as marked ``shared``."""
ON_EVERY_RELEASE: Final = (
    ONE_RESTORE,
    "tests/e2e/test_hybrid_restore.py",
    "tests/e2e/test_first_tokens.py",
    "tests/e2e/test_engine_points.py",
    "tests/e2e/test_engine_drafter.py",
    "tests/e2e/test_engine_streaming.py",
)
"""The exceptions: they show that umbp works with a release's model runner and KV layouts."""
MORI_ON_NEWEST: Final = (
    "tests/e2e/test_engine_distributed.py",
    ONE_RESTORE,
    "tests/e2e/test_engine_standalone.py",
    "tests/e2e/test_moriio.py",
    # The oldest vLLM lacks some of their families.
    "tests/e2e/test_hybrid_restore.py",
    "tests/e2e/test_hybrid_scheduling.py",
    "tests/tools/test_benchmark_peers.py",
    "tests/tools/test_size_oracle.py",
)
_FINDINGS: Final = "tests/property/test_soak_findings.py"
_NO_TESTS: Final = ("tests/releases/", "tests/third_party/umbp_example_backend/")


class Part(NamedTuple):
    """One call of pytest. ``release`` replaces the profile's own vLLM."""

    name: str
    profile: str
    markers: str
    files: Sequence[str]
    release: str | None = None

    def variables(self, folders: Mapping[str, str]) -> dict[str, str]:
        """Returns its environment variables, given the folder of each profile."""
        found = profile_environment(self.profile, layout.ROOT / folders[self.profile], os.environ)
        if self.release is None:
            return found
        found["UMBP_NEWER_PYTHON"] = "1"  # See tests/startup/newer_python.py.
        return in_front(layout.release_folder(self.release), found)


def of_ci(folders: Mapping[str, str]) -> list[Part]:
    """Returns what CI runs after ``make test``."""
    *older, newest = _by_age(folders)
    slow = ("slow", "privileged", "network")
    markers = f"({' or '.join(slow)}) and not (xslow or mori or gpu)"
    parts = [Part("slow", newest, markers, files_with(*slow))]
    if older:
        markers = f"oldest and not (xslow or mori) and {ANY}"
        parts.append(Part("oldest", older[0], markers, files_with("oldest")))
    return parts + _with_mori(folders, f"mori and not (slow or xslow) and {ANY}")


def of_all(folders: Mapping[str, str]) -> list[Part]:
    """Returns what ``make test-all`` runs."""
    *older, newest = _by_age(folders)
    once, repeated = f"not mori and {ANY}", f"not (mori or shared) and {ANY}"
    parts = [Part("newest", newest, once, files()), *_with_mori(folders, f"mori and {ANY}")]
    of_releases = [file for file in files() if depends_on_release(file)]
    if older:
        # Tests without vLLM meet the oldest Python there, and PyTorch's other build.
        others = [file for file in files() if not meets_vllm(layout.ROOT / file)]
        chosen = {*of_releases, *(file for file in others if "/property/" not in file)}
        parts.append(Part("oldest", older[0], repeated, sorted(chosen)))
    parts += [Part("older", profile, once, ON_OTHER_RELEASES) for profile in older[1:]]
    if newest == "newest":
        last, *earlier = RELEASES_BETWEEN
        short = [file for file in of_releases if "/property/" not in file or file == _FINDINGS]
        parts.append(Part(last, newest, repeated, short, last))
        parts += [Part(release, newest, once, ON_OTHER_RELEASES, release) for release in earlier]
    return parts


def files() -> list[str]:
    """Returns all modules of tests."""
    paths = (layout.ROOT / "tests").rglob("test_*.py")
    names = (path.relative_to(layout.ROOT).as_posix() for path in paths)
    return sorted(name for name in names if not name.startswith(_NO_TESTS))


def files_with(*markers: str) -> list[str]:
    """Returns the modules that may have such tests, so that pytest need not import the others."""

    def has_one(file: str) -> bool:
        paths = (layout.ROOT / file, (layout.ROOT / file).with_name("conftest.py"))
        text = "".join(path.read_text(encoding="utf-8") for path in paths if path.exists())
        return any(f"mark.{marker}" in text for marker in markers)

    return list(filter(has_one, files()))


def depends_on_release(file: str) -> bool:
    """Returns whether a module's tests can have another result with another vLLM."""
    is_same = file.startswith(NEWEST_ONLY) and file not in ON_EVERY_RELEASE
    return not is_same and meets_vllm(layout.ROOT / file)


def narrowed(part: Part, paths: Iterable[str]) -> Part:
    """Returns the part with only these folders, files and ``FILE::TEST``."""
    chosen = []
    for path in paths:
        name, colons, test = path.partition("::")
        named = (layout.ROOT / name).resolve()
        files = (one for one in part.files if (layout.ROOT / one).is_relative_to(named))
        chosen += [f"{file}{colons}{test}" for file in files]
    return part._replace(files=chosen)


def _with_mori(folders: Mapping[str, str], markers: str) -> list[Part]:
    if "mori" not in folders:
        return []
    parts = [Part("mori", "mori", markers, files_with("mori"))]
    if "newest" in folders:
        parts.append(Part("mori-new", "mori", markers, MORI_ON_NEWEST, vllm_release.pinned()))
    return parts


def _by_age(folders: Mapping[str, str]) -> list[str]:
    """Returns the profiles, that of the oldest vLLM first. The oldest Python has it."""
    *older, newest = (profile for profile in PROFILES if profile in folders)
    return [*sorted(older, key=folders.__getitem__), newest]
