# SPDX-License-Identifier: Apache-2.0
"""``LLM(...)`` and ``vllm serve`` restore what each stored with 0.9.0, with any variables."""

import json
import os
import shutil

import pytest
import served
from engine import ENVIRONMENT, full_blocks
from old_releases import computed_kv
from older_cpu import WITHOUT_BF16
from older_python import AS_ON_3_11
from random_model import make_model
from tiny_models import CONFIGS

pytestmark = pytest.mark.xslow


class OldDisk:
    """``launchers_disk.zip``, unpacked beside its model."""

    def __init__(self, folder):
        shutil.unpack_archive(computed_kv("0.9.0/launchers_disk.zip"), folder)
        described = json.loads((folder / "engines.json").read_text())
        self.folder, self.arguments, self.engines = folder, *described.values()
        self.manifest = self._manifest("kv/*/manifests/*.json")
        self.transfer = served.umbp(
            disk_path=str(folder / "kv"),
            disk_capacity_bytes=1 << 28,
            disk_restore="always",
            disk_adopt=True,
            report_dir=str(folder / "reports"),
        )

    def _manifest(self, pattern):
        return json.loads(next(self.folder.glob(pattern)).read_text())["manifest"]

    @property
    def prompts(self):
        return [old["prompt"] for old in self.engines.values()]

    def check(self, replies):
        """Checks the replies to all launchers' prompts, if this host could have computed the KV."""
        ours = self._manifest("reports/*.manifest.json")
        if differs := [one for one in ("vllm", "platform") if ours[one] != self.manifest[one]]:
            pytest.skip(f"the old engine had another {' and '.join(differs)}")
        for old, reply in zip(self.engines.values(), replies, strict=True):
            assert reply == served.Reply(old["answer"], full_blocks(len(old["prompt"])))


def write_model(folder):
    return make_model(folder, CONFIGS["llama"])


def answer_with_llm(_, model, arguments, prompts):
    from vllm import LLM, SamplingParams

    os.environ.update(WITHOUT_BF16 | AS_ON_3_11, VLLM_ENABLE_V1_MULTIPROCESSING="0")
    llm = LLM(str(write_model(model)), **arguments)
    sampling = SamplingParams(temperature=0, max_tokens=6, ignore_eos=True, detokenize=False)
    outputs = [llm.generate({"prompt_token_ids": one}, sampling, use_tqdm=False) for one in prompts]
    llm.llm_engine.engine_core.shutdown()
    return [
        served.Reply(list(one.outputs[0].token_ids), one.num_cached_tokens) for (one,) in outputs
    ]


def test_a_program_restores_what_all_launchers_stored(engines, tmp_path):
    disk = OldDisk(tmp_path)
    arguments = disk.arguments | {"kv_transfer_config": disk.transfer}
    model = engines.models / "llama"
    disk.check(engines.process().run(answer_with_llm, model, arguments, disk.prompts))


@pytest.mark.parametrize(
    ("launcher", "backend"),
    [("serve", "memory"), ("serve with variables", "memory"), ("serve", "shared")],
)
def test_a_server_restores_what_all_launchers_stored(launcher, backend, tmp_path):
    disk = OldDisk(tmp_path)
    if backend == "shared":
        options = disk.transfer["kv_connector_extra_config"]
        options.update(backend=backend, capacity_bytes=options.pop("total_capacity_bytes"))
    old = disk.engines[launcher]
    flags = {name.replace("_", "-"): value for name, value in disk.arguments.items()}
    flags |= {"kv-transfer-config": disk.transfer, "worker-extension-cls": ""}
    environment = ENVIRONMENT | WITHOUT_BF16 | AS_ON_3_11 | old["variables"]
    row = served.Row(model=write_model, flags=flags, environment=environment)
    with served.running(row, tmp_path) as server:
        disk.check([server.answer(prompt, 6) for prompt in disk.prompts])
