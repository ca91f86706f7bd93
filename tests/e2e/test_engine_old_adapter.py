# SPDX-License-Identifier: Apache-2.0
"""An engine finds the KV that a release stored for a LoRA adapter, which no worker has loaded."""

import json
import shutil
from types import SimpleNamespace

import pytest
from engine import BLOCK_TOKENS, EngineSettings, full_blocks
from model_changes import answer_with_adapter
from old_releases import computed_kv
from older_cpu import WITHOUT_BF16
from older_python import AS_ON_3_11

from umbp.backends.cache.disk import formats
from umbp.keys import NAMESPACE_BYTES, PREFIX_BYTES

pytestmark = pytest.mark.xslow


def stored_hashes(disk, namespace):
    tables = (formats.parse(file.read_bytes()).records for file in disk.rglob("*.index"))
    keys = [one["key"].tobytes() for records in tables for one in records if one["id"]]
    return {key[PREFIX_BYTES:] for key in keys if key[:NAMESPACE_BYTES].hex() == namespace}


def hashes_of_0_8(engine, asked):
    """0.8.0 let vLLM hash the blocks with a name for the content in place of the path."""
    from vllm import SamplingParams
    from vllm.lora.request import LoRARequest
    from vllm.v1.request import Request

    request = Request(
        "old",
        asked["prompt"],
        SamplingParams(),
        None,
        lora_request=LoRARequest(asked["name"], 1, asked["content"]),
        block_hasher=engine._client.engine_core.request_block_hasher,
    )
    return set(request.block_hashes)


@pytest.fixture(scope="module", params=["0.8.0", "0.9.0", "0.10.0"])
def served(request, engines, tmp_path_factory):
    """Sends the request of a release to a new engine on its disk."""
    folder = tmp_path_factory.mktemp("old")
    shutil.unpack_archive(computed_kv(f"{request.param}/adapter_disk.zip"), folder)
    disk, asked = folder / "kv", json.loads((folder / "request.json").read_text())
    (old,) = disk.rglob("manifests/*.json")
    old_manifest, old_hashes = (
        json.loads(old.read_text())["manifest"],
        stored_hashes(disk, old.stem),
    )
    options = {"disk_path": str(disk), "disk_capacity_bytes": 1 << 28, "disk_adopt": True}
    engine = engines.start(
        EngineSettings(
            options=options | {"report_dir": str(folder / "reports")},
            arguments={"enable_lora": True, "dtype": "bfloat16"},
            environment=WITHOUT_BF16 | AS_ON_3_11,
        )
    )
    tokens, restored = engine.run(answer_with_adapter, asked["prompt"], folder / "adapter", 7)
    expected = engine.run(hashes_of_0_8, asked)
    engines.end_started()
    (report,) = (json.loads(file.read_text()) for file in folder.glob("reports/*.manifest.json"))
    return SimpleNamespace(
        asked=asked,
        answer=(tokens[0], restored),
        old_hashes=old_hashes,
        expected_hashes=expected,
        # What the engine has restored stays under the old namespace.
        hashes=stored_hashes(disk, old.stem if restored else report["namespace"]),
        differs=[
            one for one in ("vllm", "platform") if report["manifest"][one] != old_manifest[one]
        ],
    )


def test_the_blocks_of_an_adapter_have_the_same_hashes(served):
    assert len(served.hashes) == len(served.asked["prompt"]) // BLOCK_TOKENS
    assert served.hashes == served.expected_hashes
    assert served.hashes == served.old_hashes or "vllm" in served.differs


def test_an_equal_engine_restores_them(served):
    if served.differs:
        pytest.skip(f"the old engine had another {' and '.join(served.differs)}")
    assert served.answer == (served.asked["answer"][0], full_blocks(len(served.asked["prompt"])))
