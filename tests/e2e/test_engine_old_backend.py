# SPDX-License-Identifier: Apache-2.0
"""Two engines share KV through a backend of api 1 that keeps a file and has no epoch."""

import os
import sys
from pathlib import Path

import pytest
import torch
from engine import EngineSettings, full_blocks, prompt
from old_releases import install_backend, old_module

pytestmark = pytest.mark.xslow

EXAMPLE = old_module("fde7e0c/umbp_example_backend/umbp_example_backend.py")
TOKENS = prompt(205, seed=420)


class FilePool(EXAMPLE.DictPool):
    def register(self, memory):
        super().register(memory)
        self._file = Path(os.environ["OLD_BACKEND_FILE"])
        if self._file.exists():
            self._objects = torch.load(self._file)

    def _store(self, job, blocks):
        result = super()._store(job, blocks)
        torch.save(self._objects, self._file)
        return result


class FileBackend(EXAMPLE.DictBackend):
    @classmethod
    def open_worker(cls, options, site):
        return FilePool(options, site)


def add_to_path(_, site):
    sys.path.append(str(site))


@pytest.mark.shared
def test_the_second_engine_restores_what_the_first_has_stored(engines, tmp_path):
    install_backend(tmp_path, "file", f"{__name__}:FileBackend")
    answers = []
    for name in ("first", "second"):
        settings = EngineSettings(
            backend="file",
            options={"total_capacity_bytes": None, "lookup_instance": name},
            transfer={"kv_connector": "UMBPStoreConnector"},
            environment={"OLD_BACKEND_FILE": str(tmp_path / "objects")},
        )
        engine = engines.process()
        engine.run(add_to_path, tmp_path)
        engine.start(settings, engines.models)
        answers.append(engine.answer(TOKENS))
        engine.close()
    assert [one.external_tokens for one in answers] == [0, full_blocks(len(TOKENS))]
    assert answers[0].tokens == answers[1].tokens
