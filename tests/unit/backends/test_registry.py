# SPDX-License-Identifier: Apache-2.0
"""The registry, against real distribution metadata in a folder on ``sys.path``."""

import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from umbp.backends.base import BACKEND_API
from umbp.backends.registry import InstalledBackend, find_backend, installed_backends
from umbp.errors import ConfigError

BACKEND = f"""
from umbp.backends.base import Backend

class Sample(Backend):
    api = {BACKEND_API}

    @classmethod
    def open_worker(cls, options, site):
        raise NotImplementedError
"""

Install = Callable[..., str]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Installs a distribution with one backend, and returns the name of its module."""
    monkeypatch.syspath_prepend(str(tmp_path))
    serial = iter(range(100))

    def install(name: str, source: str, *, distribution: str = "sample-dist") -> str:
        # A name of its own each time, since an imported module stays imported.
        module = f"umbp_registry_sample_{tmp_path.name}_{next(serial)}"
        monkeypatch.delitem(sys.modules, module, raising=False)
        (tmp_path / f"{module}.py").write_text(source)
        metadata = tmp_path / f"{distribution.replace('-', '_')}-1.5.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: {distribution}\nVersion: 1.5\n"
        )
        (metadata / "entry_points.txt").write_text(f"[umbp.backends]\n{name} = {module}:Sample\n")
        return module

    return install


def refusal(name: str) -> str:
    with pytest.raises(ConfigError) as caught:
        find_backend(name)
    message = str(caught.value)
    assert "\n" not in message
    return message


def test_a_backend_is_found_by_name(install: Install) -> None:
    module = install("sample", BACKEND)
    assert find_backend("sample") is sys.modules[module].Sample


def test_listing_imports_nothing(install: Install) -> None:
    module = install("sample", "raise RuntimeError('imported')")
    listed = [backend for backend in installed_backends() if backend.name == "sample"]
    assert listed == [InstalledBackend("sample", "sample-dist", "1.5", f"{module}:Sample")]
    assert module not in sys.modules


def test_listing_is_sorted(install: Install) -> None:
    install("zz-last", BACKEND, distribution="one-dist")
    install("aa-first", BACKEND, distribution="two-dist")
    names = [backend.name for backend in installed_backends()]
    assert names == sorted(names)
    assert {"zz-last", "aa-first"} <= set(names)


def test_an_unknown_name_lists_the_installed_ones(install: Install) -> None:
    install("bb-sample", BACKEND, distribution="one-dist")
    install("aa-sample", BACKEND, distribution="two-dist")
    message = refusal("absent")
    assert message.startswith("option backend is 'absent', which is not installed; installed: ")
    assert re.search(r"aa-sample \(two-dist 1\.5\), .*bb-sample \(one-dist 1\.5\)", message)


def test_no_backend_at_all_says_so(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    assert refusal("memory").endswith("installed: none, so reinstall umbp")


def test_one_name_from_two_distributions_is_refused(install: Install) -> None:
    install("sample", BACKEND, distribution="one-dist")
    install("sample", BACKEND, distribution="two-dist")
    assert refusal("sample") == (
        "option backend is 'sample', which both one-dist 1.5 and two-dist 1.5 offer; "
        "uninstall one of them"
    )


def test_a_missing_library_says_what_to_install(install: Install) -> None:
    install("sample", "import missing_library")
    assert refusal("sample") == (
        "backend sample (sample-dist 1.5) cannot be imported: "
        "No module named 'missing_library'; "
        "install the module missing_library, or reinstall sample-dist"
    )


def test_an_import_error_of_many_lines_becomes_one(install: Install) -> None:
    install("sample", "raise ImportError('libfoo.so:\\n  cannot open')")
    message = refusal("sample")
    assert "libfoo.so: cannot open; install what is missing, or reinstall" in message


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("raise OSError('no GPU')", "OSError: no GPU"),
        ("this is no python", "SyntaxError"),
        ("", "AttributeError"),
    ],
)
def test_a_module_that_fails_otherwise_is_refused(
    install: Install, source: str, expected: str
) -> None:
    install("sample", source)
    message = refusal("sample")
    assert "backend sample (sample-dist 1.5) cannot be loaded from" in message
    assert expected in message
    assert message.endswith("reinstall sample-dist")


@pytest.mark.parametrize(
    ("old", "new", "api"),
    [
        (f"api = {BACKEND_API}", f"api = {BACKEND_API + 1}", BACKEND_API + 1),
        (f"api = {BACKEND_API}", "pass", 0),
        ("(Backend):", ":", BACKEND_API),
        ("class Sample", "Sample = 5\nclass Other", None),
    ],
)
def test_another_version_of_the_contract_is_refused(
    install: Install, old: str, new: str, api: int | None
) -> None:
    assert old in BACKEND
    module = install("sample", BACKEND.replace(old, new))
    assert refusal("sample") == (
        f"backend sample (sample-dist 1.5) does not follow api {BACKEND_API} of umbp, its api is "
        f"{api}; install another version of sample-dist, or derive {module}:Sample from "
        f"umbp.backends.base.Backend and set api = {BACKEND_API}"
    )


def test_missing_methods_are_named(install: Install) -> None:
    source = BACKEND.replace("def open_worker", "def _open_worker")
    install("sample", source)
    assert "lacks open_worker; install another version" in refusal("sample")
    install("second", source.replace("Backend", "SharedBackend"), distribution="other-dist")
    assert "lacks open_lookup, open_worker; install another version" in refusal("second")


def test_a_misspelt_attribute_is_one_line(install: Install) -> None:
    install("sample", BACKEND + "\n    hit_sorce = 'p2p'\n")
    assert "Sample.hit_sorce is unknown to umbp: rename it to hit_source" in refusal("sample")


@pytest.mark.parametrize(("name", "advice"), [("disk", "disk_path"), ("CPU", 'use "memory"')])
def test_a_place_for_kv_is_told_its_backend(name: str, advice: str) -> None:
    assert advice in refusal(name)
