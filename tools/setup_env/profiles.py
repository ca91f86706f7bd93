# SPDX-License-Identifier: Apache-2.0
"""Decides which environments a machine supports.

The profile `mori` has vLLM and MORI. The profile `plain` has only vLLM, and uses another Python
version than `mori`. The profile `newest` uses one of these environments, but imports
the newest supported vLLM. MORI has wheels for only two Python versions, and they do not run on
every Linux.
"""

from __future__ import annotations

import json
import os
import platform
from typing import TYPE_CHECKING, NamedTuple

from setup_env import layout
from setup_env.files import replace_text
from setup_env.os_release import read_os_release

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

# In order of preference. vLLM refuses 3.15, and its images have 3.14.
PLAIN_VERSIONS = ((3, 14), (3, 13), (3, 12), (3, 11), (3, 10))
# vLLM 0.32 and later need this Python. `newest` runs on the compiled code of vLLM 0.32.
OLDEST_FOR_NEWEST = (3, 11)


class Host(NamedTuple):
    """The facts about a machine that decide whether MORI's wheels run on it."""

    system: str
    architecture: str
    glibc: tuple[int, int] | None  # None: another C library
    distribution: str  # ID in /etc/os-release


class MoriWheel(NamedTuple):
    """One of MORI's wheels."""

    version: tuple[int, int]  # of Python
    oldest_glibc: tuple[int, int]
    lacks_libraries_on: str | None

    def fits(self, host: Host) -> bool:
        """Whether the wheel runs on `host`. Call this only for a host with glibc."""
        assert host.glibc is not None
        return host.glibc >= self.oldest_glibc and host.distribution != self.lacks_libraries_on


# In order of preference. The wheel for 3.12 links to the RE2 of Ubuntu 24.04 (libre2.so.10),
# which no release of Debian has. Debian 11 has all libraries that the wheel for 3.10 links to.
MORI_WHEELS = (
    MoriWheel((3, 12), oldest_glibc=(2, 39), lacks_libraries_on="debian"),
    MoriWheel((3, 10), oldest_glibc=(2, 35), lacks_libraries_on=None),
)


class Plan(NamedTuple):
    """One environment to build."""

    profile: str
    version: tuple[int, int]
    python: str

    @property
    def with_mori(self) -> bool:
        return self.profile == "mori"

    @property
    def folder(self) -> Path:
        return layout.environment_folder(self.version)

    @property
    def vllm_requirements(self) -> str:
        """Name of the file that pins vLLM."""
        return "vllm-0.31.txt" if self.version < OLDEST_FOR_NEWEST else "vllm-0.32.txt"


class Choice(NamedTuple):
    """The environments that a machine supports. If `mori` is None, `mori_reason` says why."""

    mori: Plan | None
    mori_reason: str
    plain: Plan | None
    plain_reason: str

    @property
    def newest(self) -> Plan | None:
        """The environment for the profile `newest`, or None if Python is too old."""
        for plan in (self.plain, self.mori):
            if plan is not None and plan.version >= OLDEST_FOR_NEWEST:
                return plan._replace(profile="newest")
        return None

    @property
    def plans(self) -> list[Plan]:
        """The profiles that this machine can have."""
        return [plan for plan in (self.mori, self.plain, self.newest) if plan]


def this_host() -> Host:
    """Describes the machine that this process runs on."""
    try:
        library, _, number = (os.confstr("CS_GNU_LIBC_VERSION") or "").partition(" ")
    except (OSError, ValueError):
        library, number = "", ""
    glibc = None
    if library == "glibc":
        major, minor = number.split(".")[:2]
        glibc = (int(major), int(minor))
    distribution = read_os_release().get("ID", "")
    return Host(platform.system(), platform.machine(), glibc, distribution)


def choose(found: Mapping[tuple[int, int], str], host: Host) -> Choice:
    """Chooses the environments that a machine and its interpreters allow.

    Args:
        found: The interpreters, by version.
        host: The machine.
    """
    version = _mori_version(found, host)
    if version is None:
        return with_plain(found, None, _why_no_mori(host))
    return with_plain(found, Plan("mori", version, found[version]), "")


def with_plain(found: Mapping[tuple[int, int], str], mori: Plan | None, mori_reason: str) -> Choice:
    """Adds the profile `plain`, which needs another Python version than `mori`."""
    for version in PLAIN_VERSIONS:
        if version in found and (mori is None or version != mori.version):
            plain = Plan("plain", version, found[version])
            return Choice(mori, mori_reason, plain, "")
    if mori is None:
        reason = (
            f"no Python of {_list_versions(PLAIN_VERSIONS)} found on PATH or in pyenv: install one"
        )
    else:
        version_text = _list_versions([mori.version])
        reason = f"the only Python here, {version_text}, has the profile mori, which runs it all"
    return Choice(mori, mori_reason, None, reason)


def _mori_version(found: Mapping[tuple[int, int], str], host: Host) -> tuple[int, int] | None:
    if host.system != "Linux" or host.architecture != "x86_64" or host.glibc is None:
        return None
    for wheel in MORI_WHEELS:
        if wheel.version in found and wheel.fits(host):
            return wheel.version
    return None


def _why_no_mori(host: Host) -> str:
    """Returns a line that says why a machine cannot run MORI."""
    if host.system != "Linux" or host.architecture != "x86_64":
        return f"MORI has wheels for Linux x86_64 only, this is {host.system} {host.architecture}"
    if host.glibc is None:
        return "MORI's wheels need glibc, which this system does not have"
    usable = [wheel.version for wheel in MORI_WHEELS if wheel.fits(host)]
    if not usable:
        glibc_text = f"{host.glibc[0]}.{host.glibc[1]}"
        return f"MORI's wheels need glibc 2.35 or later, this system has {glibc_text}"
    return (
        f"MORI's wheels for this system need Python {_list_versions(usable)}, not found on PATH "
        "or in pyenv: install it"
    )


def _list_versions(versions: Iterable[tuple[int, int]]) -> str:
    return " or ".join(f"{major}.{minor}" for major, minor in sorted(versions))


def write_profiles(plans: Iterable[Plan], keep: Mapping[str, str] | None = None) -> None:
    """Records the environments that are ready, for `tools/run.py`.

    Args:
        plans: The plans of these environments.
        keep: Environments that were ready before and still are.
    """
    record = dict(keep or {}) | {
        plan.profile: str(plan.folder.relative_to(layout.ROOT)) for plan in plans
    }
    replace_text(layout.PROFILES, json.dumps(record, indent=2) + "\n")


def read_profiles() -> dict[str, str]:
    """Returns the folder of each profile that is ready, relative to the project's folder."""
    try:
        record: dict[str, str] = json.loads(layout.PROFILES.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    return record
