# SPDX-License-Identifier: Apache-2.0
"""If the version of vLLM is not final, its code says which release and which build it is."""

import importlib.metadata
import shlex

import pytest
import vllm
from packaging.requirements import Requirement
from packaging.version import Version

from umbp.connector.vllm_compat import hooks, release
from umbp.connector.vllm_compat.running import full_version
from umbp.errors import ConfigError

pytestmark = pytest.mark.oldest

UNTAGGED = "0.1.dev25855+g7cb5dae22"
NOT_FINAL = [UNTAGGED, "dev", "0.28.1.dev0", "0.31.1rc1.dev57+gabc", "0.36.0rc2", "0.33.0.dev3"]
INSTALLED = min(Version(importlib.metadata.version("vllm")).release[:2], release.NEWEST)


@pytest.fixture
def install(tmp_path_factory, monkeypatch):
    """Makes umbp see a vLLM with this version, these marks and these files."""
    monkeypatch.delenv(release.ALLOW_ANY, raising=False)

    def make(version, last=release.NEWEST, files=None):
        package = tmp_path_factory.mktemp("vllm")
        marks = (f"def {name}(self): ...\n" for one, name in release.MARKS.items() if one <= last)
        for name, text in {release._BASE_CLASS: "".join(marks), **(files or {})}.items():
            (package / name).parent.mkdir(parents=True, exist_ok=True)
            (package / name).write_text(text)
        monkeypatch.setattr(vllm, "__version__", version)
        monkeypatch.setattr(vllm, "__file__", str(package / "__init__.py"))
        monkeypatch.setattr(vllm.__spec__, "origin", vllm.__file__)

    return make


def test_each_supported_release_has_a_mark():
    first, last = release.OLDEST[1], release.NEWEST[1]
    assert list(release.MARKS) == [(0, minor) for minor in range(first, last + 1)]


@pytest.mark.parametrize("version", NOT_FINAL)
def test_the_marks_give_the_number_of_the_installed_release(version, monkeypatch):
    monkeypatch.setattr(vllm, "__version__", version)
    assert release.release_of(version) == INSTALLED
    assert release.installed_has(*INSTALLED)
    assert not release.installed_has(0, INSTALLED[1] + 1)
    assert not list(hooks.missing_hooks())


@pytest.mark.parametrize("version", ["0.33.0", "0.33.1+rocm723", "0.33.0.post1", "0.33.0+src"])
def test_a_final_version_keeps_its_number_and_its_name(version, install):
    install(version)
    assert release.release_of(version) == (0, 33)
    assert (release.release_text(), full_version()) == ("0.33", version)


@pytest.mark.parametrize(
    ("version", "last"),
    [(UNTAGGED, (0, 30)), ("0.31.0rc1", (0, 30)), ("0.99.0", (0, 36)), ("0.99.1.dev3", (0, 36))],
)
def test_a_refusal_names_the_command_that_installs_a_supported_release(version, last, install):
    install(version, last)
    with pytest.raises(ConfigError, match="is not supported") as refusal:
        release.check_release()
    *command, wanted = shlex.split(str(refusal.value).split("`")[1])
    assert [*command, Requirement(wanted).name] == ["pip", "install", "vllm"]
    for one in (f"0.{minor}.1" for minor in range(25, 60)):
        assert (one in Requirement(wanted).specifier) == (release.why_unsupported(one) is None)


@pytest.mark.parametrize("name", [full_version, release.release_text])
@pytest.mark.parametrize("version", [UNTAGGED, "dev", "0.35.1rc1.dev57+gabc.d20270101"])
def test_builds_without_a_tag_have_one_name_only_if_their_code_is_equal(version, name, install):
    def name_of(files):
        install(version, files={"a.py": "1", "_C.so": "1"} | files)
        return name()

    assert name_of({}) == name_of({"__pycache__/a.pyc": "2"})
    changes = [{}, {"a.py": "2"}, {"_C.so": "2"}, {"models/b.py": ""}]
    assert len({name_of(one) for one in changes}) == len(changes)
