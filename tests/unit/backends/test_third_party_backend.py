# SPDX-License-Identifier: Apache-2.0
"""A backend that is a package of its own, with only an entry point, is used by its name."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import umbp
from umbp.testing.conformance import (
    CHECKS,
    CLASS_CHECKS,
    FILE_CHECKS,
    LOOKUP_CHECKS,
    OTHER_SIDE_CHECKS,
    check_epoch,
)

THIRD_PARTY = Path(__file__).parents[2] / "third_party"
SOURCE = THIRD_PARTY / "umbp_example_backend"
GUIDE = Path(__file__).parents[3] / "contributing" / "write-a-backend.md"
USE = THIRD_PARTY / "use_directory_backend.py"

FIND = """
from umbp.backends.registry import find_backend, installed_backends
from umbp.errors import ConfigError
from umbp.options import parse_options

backend = find_backend("directory")
print([str(b) for b in installed_backends() if b.name == "directory"], backend.__module__)
print(parse_options({"directory": "/kv", "capacity_bytes": 5000}, backend.options_type))
try:
    parse_options({"directory": "/kv", "capacity": 5000}, backend.options_type)
except ConfigError as error:
    print(error)
"""

ABSENT = """
from umbp.backends.registry import find_backend
from umbp.errors import ConfigError

try:
    find_backend("directory")
except ConfigError as error:
    print(str(error).split(";")[0])
"""


@pytest.fixture(scope="module")
def site_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where pip has installed the example, as a user would but for the network."""
    base = tmp_path_factory.mktemp("third_party")
    # A build leaves files beside its source.
    source = shutil.copytree(SOURCE, base / "source")
    target = base / "site"
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps"]
    command += ["--no-build-isolation", "--disable-pip-version-check"]
    command += ["--target", str(target), str(source)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return target


def run(site_directory: Path, *arguments: str) -> list[str]:
    """Runs Python with the installed example and returns the lines that it printed."""
    project = Path(umbp.__file__).parents[1]
    environment = {**os.environ, "PYTHONPATH": f"{site_directory}:{project}"}
    done = subprocess.run(
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        check=False,
        env=environment,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


@pytest.mark.xslow
def test_the_package_has_nothing_but_an_entry_point(site_directory: Path) -> None:
    (metadata,) = site_directory.glob("*.dist-info")
    assert (metadata / "entry_points.txt").read_text().split("\n")[:2] == [
        "[umbp.backends]",
        "directory = umbp_example_backend:DirectoryBackend",
    ]
    modules = [path.name for path in site_directory.glob("*.py")]
    assert modules == ["umbp_example_backend.py"]


@pytest.mark.slow
def test_it_is_found_by_name_and_its_options_are_checked(site_directory: Path) -> None:
    assert run(site_directory, "-c", FIND) == [
        "['directory (umbp-example-backend 0.1)'] umbp_example_backend",
        "(DirectoryOptions(directory='/kv', capacity_bytes=5000, queue_limit=1024),)",
        "kv_connector_extra_config has no option 'capacity'; did you mean capacity_bytes?",
    ]


@pytest.mark.xslow
def test_it_stores_answers_lookups_and_loads(site_directory: Path, tmp_path: Path) -> None:
    printed = run(site_directory, str(USE), str(tmp_path))
    assert printed == ["stored, found and restored"]


@pytest.mark.xslow
def test_its_own_tests_pass(site_directory: Path, tmp_path: Path) -> None:
    tests = shutil.copy(SOURCE / "test_directory_backend.py", tmp_path)
    options = ["-q", "-W", "error", "-p", "no:cacheprovider", f"--rootdir={tmp_path}"]
    printed = run(site_directory, "-m", "pytest", *options, str(tests))
    assert printed[-1].startswith(f"{len(CHECKS) + len(FILE_CHECKS) + 1} passed in ")


def test_without_the_package_the_name_is_unknown(tmp_path: Path) -> None:
    assert run(tmp_path, "-c", ABSENT) == ["option backend is 'directory', which is not installed"]


def test_the_guide_shows_the_code_of_the_example() -> None:
    sources = "".join(path.read_text() for path in sorted(SOURCE.glob("*.*")))
    shown = re.findall(r"```(?:python|toml)\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert len(shown) == 7
    for code in shown:
        assert code in sources


def test_the_guide_leads_to_what_each_check_requires() -> None:
    checks = (*CHECKS, *LOOKUP_CHECKS, *OTHER_SIDE_CHECKS, *FILE_CHECKS, check_epoch, *CLASS_CHECKS)
    for check in checks:
        assert check.__doc__, check.__name__
        assert f"../{check.__module__.replace('.', '/')}.py)" in GUIDE.read_text(), check.__name__
