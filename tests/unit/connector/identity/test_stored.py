# SPDX-License-Identifier: Apache-2.0
"""What an engine says about the KV on its disk, and when it adopts the KV of umbp 0.1."""

import copy
import random
from pathlib import Path

import pytest

from umbp.connector import vllm_compat
from umbp.connector.identity.stored import choose_namespace, earlier_namespace
from umbp.connector.namespace import digest, manifest

from ..namespace_bench import engine, ns

EARLIER = bytes.fromhex("748520dca8ea8fe53df0451393d0d552")
"""The namespace that umbp 0.1 computes for the fixture ``configs``."""

OURS = {"dtype": "bfloat16", "weights": {"norm": "1"}}


@pytest.fixture
def configs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.setattr(vllm_compat, "release_text", lambda: "0.35")
    vllm_config, kv_cache_config = engine()
    vllm_config.model_config.model_weights = ""
    draft = copy.copy(vllm_config.model_config)
    vllm_config.speculative_config = ns(
        method="eagle", num_speculative_tokens=2, draft_model_config=draft
    )
    Path("org/model").mkdir(parents=True)
    Path("org/model/model.safetensors").write_bytes(random.Random(1).randbytes(1_000_003))
    return manifest(
        vllm_config, kv_cache_config, key_namespace="a", reads_weights=False
    ), vllm_config


class Disk:
    """A backend with 1 MiB in each namespace."""

    def __init__(self, manifests):
        self.manifests = manifests

    def list_kv_on_disk(self, options, dp_index):
        return [
            ns(namespace=key, manifest=one, size_bytes=1 << 20)
            for key, one in self.manifests.items()
        ]

    def label_kv_on_disk(self, options, namespace, manifest, model):
        self.manifests[namespace] = manifest

    def start(self, described, configs, *, adopt=False):
        config = ns(backend=self, backend_options=None, dp_index=0, options=ns(disk_adopt=adopt))
        return choose_namespace(config, described, *configs)


def test_the_namespace_of_the_earlier_release_is_known(configs):
    assert earlier_namespace(*configs) == EARLIER


def test_earlier_kv_is_served_only_with_the_option(configs, caplog):
    disk = Disk({EARLIER: None})
    assert disk.start(OURS, configs)[0] == digest(OURS)
    (line,) = caplog.messages
    assert 'set "disk_adopt": true' in line
    for _ in range(2):
        assert disk.start(OURS, configs, adopt=True) == (
            EARLIER,
            "; can use 1 MiB of 2 MiB on disk",
        )
    assert disk.start(OURS, configs)[0] == digest(OURS)


def test_an_option_that_stays_set_serves_no_other_weights(configs):
    disk, other = Disk({EARLIER: None}), OURS | {"weights": {"norm": "2"}}
    disk.start(OURS, configs, adopt=True)
    assert disk.start(other, configs, adopt=True)[0] == digest(other)
    assert Disk({}).start(OURS, configs, adopt=True)[0] == digest(OURS)


def test_the_start_line_names_the_field_of_the_nearest_engine(configs):
    far, near = {"dtype": "float16", "weights": {"norm": "2"}}, OURS | {"dtype": "float32"}
    _, line = Disk({digest(far): far, digest(near): near}).start(OURS, configs)
    assert line == (
        '; can use none of 2 MiB on disk, which differs in dtype ("bfloat16" here, "float32" on '
        "disk)"
    )
