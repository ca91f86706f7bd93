# SPDX-License-Identifier: Apache-2.0
"""``LLM(...)`` and ``vllm serve`` restore what they stored with 0.9.0, whatever their variables."""

import json
import os
import shutil

import pytest
import served
from engine import ENVIRONMENT, full_blocks
from old_releases import RELEASES
from random_model import make_model
from tiny_models import CONFIGS


class OldDisk:
    """``launchers_disk.zip``, unpacked beside its model."""

    def __init__(self, folder):
        shutil.unpack_archive(RELEASES / "0.9.0" / "launchers_disk.zip", folder)
        described = json.loads((folder / "engines.json").read_text())
        self.folder, self.arguments, self.engines = folder, *described.values()
        self.manifest = self._manifest("kv/*/manifests/*.json")
        self.transfer = served.umbp(
            disk_path=str(folder / "kv"),
            disk_capacity_bytes=1 << 28,
            disk_restore="always",
            report_dir=str(folder / "reports"),
        )

    def _manifest(self, pattern):
        return json.loads(next(self.folder.glob(pattern)).read_text())["manifest"]

    def check(self, launcher, reply):
        """Checks the reply to a launcher's prompt, if this host could have computed its KV."""
        ours = self._manifest("reports/*.manifest.json")
        if differs := [one for one in ("vllm", "platform") if ours[one] != self.manifest[one]]:
            pytest.skip(f"the engines of 0.9.0 had another {' and '.join(differs)}")
        old = self.engines[launcher]
        assert reply == served.Reply(old["answer"], full_blocks(len(old["prompt"])))


def write_model(folder):
    return make_model(folder, CONFIGS["llama"])


def answer_with_llm(_, model, arguments, prompt):
    from vllm import LLM, SamplingParams

    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    llm = LLM(str(write_model(model)), **arguments)
    sampling = SamplingParams(temperature=0, max_tokens=6, ignore_eos=True, detokenize=False)
    (output,) = llm.generate({"prompt_token_ids": prompt}, sampling, use_tqdm=False)
    llm.llm_engine.engine_core.shutdown()
    return served.Reply(list(output.outputs[0].token_ids), output.num_cached_tokens)


def test_a_program_restores_what_it_stored(engines, tmp_path):
    disk = OldDisk(tmp_path)
    arguments = disk.arguments | {"kv_transfer_config": disk.transfer}
    prompt = disk.engines["LLM"]["prompt"]
    reply = engines.process().run(answer_with_llm, engines.models / "llama", arguments, prompt)
    disk.check("LLM", reply)


@pytest.mark.parametrize("launcher", ["serve", "serve with variables"])
def test_a_server_restores_what_it_stored(launcher, tmp_path):
    disk = OldDisk(tmp_path)
    old = disk.engines[launcher]
    flags = {name.replace("_", "-"): value for name, value in disk.arguments.items()}
    flags |= {"kv-transfer-config": disk.transfer, "worker-extension-cls": ""}
    row = served.Row(model=write_model, flags=flags, environment=ENVIRONMENT | old["variables"])
    with served.running(row, tmp_path) as server:
        disk.check(launcher, server.answer(old["prompt"], 6))
