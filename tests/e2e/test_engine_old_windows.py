# SPDX-License-Identifier: Apache-2.0
"""0.10.0 stored every block of a sliding window, so a hit on its disk can end at any block."""

import json
import shutil

import pytest
from engine import BLOCK_TOKENS, Answer, EngineSettings
from old_releases import computed_kv
from older_cpu import WITHOUT_BF16
from older_python import AS_ON_3_11
from random_model import make_model

pytestmark = pytest.mark.xslow

STORED_BLOCKS = 8


def write_model(_, folder, config):
    make_model(folder, config)


def manifest_in(folder, pattern):
    (file,) = folder.glob(pattern)
    return json.loads(file.read_text())["manifest"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("old")
    shutil.unpack_archive(computed_kv("0.10.0/windows_disk.zip"), folder)
    return folder


@pytest.fixture(scope="module")
def described(folder):
    return json.loads((folder / "requests.json").read_text())


@pytest.fixture(scope="module")
def upgraded(engines, folder, described):
    """A new engine on the old disk, if this host could have computed its KV."""
    old = manifest_in(folder, "kv/*/manifests/*.json")
    options = {
        "disk_path": str(folder / "kv"),
        "disk_capacity_bytes": 1 << 28,
        "disk_restore": "always",
        "disk_adopt": True,
        "report_dir": str(folder / "reports"),
    }
    settings = EngineSettings(
        options=options,
        arguments={"model": str(folder / "model")},
        environment=WITHOUT_BF16 | AS_ON_3_11,
    )
    engine = engines.process()
    engine.run(write_model, folder / "model", described["model"])
    engine.start(settings, engines.models)
    ours = manifest_in(folder, "reports/*.manifest.json")
    if differs := [one for one in ("vllm", "platform") if ours[one] != old[one]]:
        pytest.skip(f"the old engine had another {' and '.join(differs)}")
    return engine


@pytest.mark.parametrize("blocks", range(1, STORED_BLOCKS + 1))
def test_a_prompt_restores_all_blocks_that_it_shares_with_the_old_one(upgraded, described, blocks):
    branch = described["branches"][blocks - 1]
    assert upgraded.reset_local()
    answer = upgraded.answer(branch["prompt"], max_tokens=len(branch["answer"]))
    assert answer == Answer(tuple(branch["answer"]), 0, blocks * BLOCK_TOKENS)
