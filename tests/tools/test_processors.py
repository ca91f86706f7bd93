# SPDX-License-Identifier: Apache-2.0
"""A run of the tests starts no more workers than its quota of processors can feed."""

import os
from pathlib import Path

import pytest
from suite import processors

pytestmark = pytest.mark.slow

V1 = "4:memory:/other\n3:cpuset:/other\n2:cpu,cpuacct:/job\n0::/"


def version_1(folder: str, quota_us: int) -> dict[str, str]:
    return {f"{folder}/cpu.cfs_quota_us": f"{quota_us}\n", f"{folder}/cpu.cfs_period_us": "50000\n"}


@pytest.mark.parametrize(
    ("groups", "files", "usable", "said"),
    [
        ("", {}, 8, "no quota"),
        ("0::/", {"cpu.max": "max 100000\n"}, 8, "no quota"),
        ("0::/", {"cpu.max": "200000 100000\n"}, 2, "a quota of 2"),
        ("0::/", {"cpu.max": "20000 100000\n"}, 1, "a quota of 0.2"),
        ("0::/", {"cpu.max": "1600000 100000\n"}, 8, "a quota of 16"),
        ("0::/a/b", {"a/cpu.max": "190 100", "a/b/cpu.max": "400 100"}, 2, "a quota of 1.9"),
        (V1, version_1("cpu,cpuacct/job", -1), 8, "no quota"),
        (V1, version_1("cpu,cpuacct/job", 150000), 3, "a quota of 3"),
        (V1, version_1("cpu,cpuacct", 100000), 2, "a quota of 2"),  # As a container sees it.
    ],
)
def test_the_lowest_quota_counts(
    groups: str,
    files: dict[str, str],
    usable: int,
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    texts |= {"proc/self/cgroup": groups, "proc/cpuinfo": "model name\t: Some CPU\nflags\t: avx2"}
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert processors.usable(tmp_path) == usable
    assert processors.describe(tmp_path) == (
        f"Some CPU, without instructions for bfloat16, 8 processors, {said}"
    )
