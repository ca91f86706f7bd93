# SPDX-License-Identifier: Apache-2.0
"""The findings and the verdict of ``make next``."""

import os
import sys
import textwrap

import next_release
import pytest
from next_run import findings, places, stages
from next_run.findings import Weight
from setup_env import vllm_release
from suite.results import Entry

pytestmark = pytest.mark.slow

MULTI = "distributed/kv_transfer/kv_connector/v1/multi_connector.py"
OLD_FILES = {
    "distributed/kv_transfer/kv_connector/factory.py": (
        'Factory.register_connector(\n    "OffloadingConnector", "module", "Class")'
    ),
    MULTI: 'def children(extra):\n    return extra.get("connectors")',
    "core.py": "class Core:\n    def start(self):\n        return self.config.kv_transfer_config",
}


def package(folder, files):
    for name, source in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(textwrap.dedent(source))
    return folder


def news(lister, folder, files):
    new, old = package(folder / "new", OLD_FILES | files), package(folder / "old", OLD_FILES)
    found = findings.of_facts({"list": lister(new)}, {"list": lister(old)})
    return [text for one in found for text in one.details]


def test_new_places_are_listed_but_neither_moved_ones_nor_those_of_other_connectors(tmp_path):
    files = {
        "core.py": "",
        "moved.py": f"\n\n{OLD_FILES['core.py']}",
        "distributed/kv_transfer/kv_connector/v1/other.py": "own = config.kv_transfer_config",
        "render.py": """\
            ONLY_OFFLOAD = {"OffloadingConnector"}
            def render(config):
                "Says kv_transfer_config."
                return getattr(config, "kv_transfer_config")
            """,
    }
    assert news(places.special_places, tmp_path, files) == [
        "ONLY_OFFLOAD names OffloadingConnector (vllm/render.py:1)",
        "render reads kv_transfer_config (vllm/render.py:4)",
    ]


@pytest.mark.parametrize(
    "use",
    [
        'extra.get("policy", None)',
        'extra["policy"]',
        '"policy" in extra',
        'config.get_from_extra_config("policy", 1)',
        "extra.get(KEY)",
    ],
)
def test_a_new_option_of_the_multi_connector_is_listed(tmp_path, use):
    source = f'KEY: Final = "policy"\n{OLD_FILES[MULTI]}\ndef policy():\n    return {use}'
    assert news(places.multi_options, tmp_path, {MULTI: source}) == [f"policy (vllm/{MULTI}:5)"]


def test_an_import_counts_only_if_it_works_on_the_supported_release():
    old = {findings.IMPORTS: {"needs a GPU": "a"}}
    assert not list(findings.of_facts(old, old))
    (found,) = findings.of_facts({findings.IMPORTS: {"needs a GPU": "a", "gone": "b"}}, old)
    assert (found.weight, found.details) == (Weight.FAULT, ["b"])


def workload(**changes):
    healthy = {"restored": 1000, "pool_blocks": 64, "assumed_blocks": 64, "warnings": {"a": "a"}}
    return {"one": healthy | {"error": "", "error_alone": ""} | changes}


@pytest.mark.parametrize(
    ("changes", "status", "named"),
    [
        ({"restored": 950}, 0, "PASSED"),
        ({"restored": 800}, 1, "restores 800 tokens, and 1,000 on 0.35.0"),
        ({"assumed_blocks": 1024}, 1, "holds 64 blocks, but the scheduler assumes 1024"),
        ({"warnings": {"%d bytes": "8 bytes"}}, 1, "8 bytes"),
        ({"error": "AttributeError('specs')"}, 1, "AttributeError('specs')"),
        ({"error": "no kernel", "error_alone": "no kernel"}, 3, "vLLM fails without umbp"),
    ],
)
def test_an_engine_is_compared_with_that_of_the_supported_release(changes, status, named):
    found = list(findings.of_workloads(workload(**changes), workload(), "0.35.0"))
    assert findings.exit_status(found) == status
    assert named in findings.verdict(found, "0.36.0")


def test_an_engine_that_restores_on_neither_release_fails():
    none = workload(restored=0)
    assert findings.exit_status(list(findings.of_workloads(none, none, "0.35.0"))) == 1


def test_each_reason_stands_once_and_a_mended_fault_of_vllm_is_no_failure():
    mended = Entry("c", "failed", "AssertionError: vLLM has mended this: a patch is needless")
    assert findings.exit_status(list(findings.of_tests([mended]))) == 0
    failed = [Entry("rare", "failed", "KeyError")]
    failed += [Entry(f"t{at}", "failed", f"block {at} is wrong") for at in range(3)]
    fault, _ = findings.of_tests([mended, *failed])
    assert fault.details == ["block 0 is wrong (t0, and 2 more)", "KeyError (rare)"]
    assert findings.exit_status(list(findings.of_tests([Entry("a", "skipped")]))) == 3


def test_a_list_that_lacks_a_new_setting_is_named_and_is_no_failure():
    added = Entry("a", "failed", "AssertionError: vLLM has added keys: {'later'}")
    found = list(findings.of_tests([added]))
    assert findings.exit_status(found) == 0
    assert "later" in findings.verdict(found, "0.99.0")


def test_a_soak_that_fails_names_its_seed_or_its_error():
    log = "soak: seed 7 fails in chat: hang\nsoak: 1 failed\n"
    assert not list(findings.of_soak("one", 0, ""))
    assert next(findings.of_soak("one", 1, log)).details == ["seed 7 fails in chat: hang"]
    assert next(findings.of_soak("one", 1, "Traceback\nImportError")).details == ["ImportError"]


def test_a_release_is_compared_with_the_last_supported_one_before_it(monkeypatch):
    monkeypatch.setattr(vllm_release, "pinned", lambda: "0.36.0")
    versions = ("0.40.0", "0.37.0rc1", "0.36.1", "0.36.0", "0.34.0")
    assert list(map(next_release.baseline, versions)) == [*["0.36.0"] * 3, "0.35.0", "0.33.0"]


def test_a_package_that_vllm_lacks_is_named_and_ends_the_trial(tmp_path, capsys):
    files = {"vllm/__init__.py": "import a_new_dependency"}
    variables = {
        "PATH": os.path.dirname(sys.executable),
        "PYTHONPATH": str(package(tmp_path, files)),
    }
    release = stages.Release("9.9", variables)
    assert stages.Trial(release, release, tmp_path / "logs").run() == 3
    said = capsys.readouterr().out
    assert "a_new_dependency, for vllm." in said
    assert "These have not run: restored tokens of real engines; tests; both soaks" in said
    assert said.endswith("UNDECIDED: not all could be tried on vLLM 9.9.\n")
