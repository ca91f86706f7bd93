# SPDX-License-Identifier: Apache-2.0
"""What an engine says about the KV on its disk, and which KV of earlier releases it serves."""

import contextlib
import copy
import itertools
import random
from dataclasses import dataclass
from pathlib import Path

import pytest

from umbp import __version__
from umbp.backends.shared_epoch import SharedEpoch
from umbp.connector import vllm_compat
from umbp.connector.identity import stored
from umbp.connector.identity.hiding import hidden
from umbp.connector.identity.namespace import digest, manifest
from umbp.connector.identity.stored import earlier_namespace, survey_disk
from umbp.keys import NAMESPACE_BYTES

from ..namespace_bench import engine_config, ns

EARLIER = bytes.fromhex("748520dca8ea8fe53df0451393d0d552")
"""The namespace that umbp 0.1 computes for the fixture ``configs``."""


def described(length=4096, layers=("a", "b"), bits=4):
    layers = layers if isinstance(layers, str) else list(layers)
    settings = {
        "model_config": {"max_model_len": length},
        "quant_config": {"modules_to_not_convert": layers, "bits": bits},
    }
    return {"dtype": "bfloat16", "weights": {"norm": "1"}, "settings": settings}


OURS = described()
FITTED = described(length=100)
"""How umbp 0.2 describes the same engine."""


@dataclass(frozen=True)
class Spec:
    block_size: int = 16
    num_kv_heads: int = 2
    head_size: int = 32
    dtype: str = "bfloat16"


@pytest.fixture
def configs(tmp_path, monkeypatch):
    """The objects from which ``EARLIER`` was computed. They imitate vLLM 0.33 on any release."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.setattr(vllm_compat, "release_text", lambda: "0.35")
    monkeypatch.setattr(stored, "earlier_settings", lambda _: FITTED["settings"])
    vllm_config = engine_config()
    vllm_config.use_v2_model_runner = False
    groups = [ns(layer_names=["l0", "l1"], kv_cache_spec=Spec())]
    kv_cache_config = ns(kv_cache_layout="LBHNC", kv_cache_groups=groups)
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

    def open_epoch(self, options):
        return None

    def label_kv_on_disk(self, options, namespace, manifest, model):
        self.manifests[namespace] = manifest

    def start(self, described, configs, *, adopt=False):
        config = ns(backend=self, backend_options=None, dp_index=0, options=ns(disk_adopt=adopt))
        return survey_disk(config, described, *configs)


def test_the_namespace_of_the_earlier_release_is_known(configs):
    assert earlier_namespace(*configs) == EARLIER


@pytest.mark.parametrize("label", [None, FITTED], ids=["untouched", "adopted by 0.2"])
def test_kv_of_0_1_is_served_only_with_the_option_and_hides_none(configs, caplog, label):
    disk = Disk({EARLIER: label})
    assert disk.start(OURS, configs)[0] == ()
    (line,) = caplog.messages
    assert 'set "disk_adopt": true' in line
    for _ in range(2):
        assert disk.start(OURS, configs, adopt=True) == (
            (EARLIER,),
            "; can use 2 MiB of 2 MiB on disk",
        )
    assert disk.start(OURS, configs)[0] == ()


def test_an_option_that_stays_set_serves_no_other_weights(configs):
    disk, other = Disk({EARLIER: None, bytes(16): None}), OURS | {"weights": {"norm": "2"}}
    assert disk.start(OURS, configs, adopt=True)[0] == (EARLIER,)
    assert disk.start(other, configs, adopt=True)[0] == ()
    assert Disk({}).start(OURS, configs, adopt=True)[0] == ()


def test_kv_of_0_2_is_served_without_an_option_also_when_free_memory_changes(configs, monkeypatch):
    same = [FITTED, described(100, ("b", "a")), described(100, "digest of a long list")]
    disk = Disk({digest(one): one for one in same})
    assert disk.start(OURS, configs)[0] == tuple(map(digest, same))
    monkeypatch.setattr(stored, "earlier_settings", lambda _: described(99)["settings"])
    assert disk.start(OURS, configs)[0] == tuple(map(digest, same))


def test_kv_of_another_engine_of_0_2_is_never_served(configs):
    others = [described(101), described(100, bits=8), FITTED | {"weights": {"norm": "2"}}]
    assert Disk({digest(one): one for one in others}).start(OURS, configs, adopt=True)[0] == ()


def test_kv_of_0_2_needs_the_option_if_a_weight_had_no_fingerprint(configs):
    first, second = (OURS | {"weights": {"norm": "1", "files of model": one}} for one in "12")
    disk = Disk({digest(FITTED): FITTED})
    assert disk.start(first, configs)[0] == ()
    assert disk.start(first, configs, adopt=True)[0] == (digest(FITTED),)
    assert disk.start(second, configs, adopt=True)[0] == ()


def test_the_start_line_names_the_field_of_the_nearest_engine(configs):
    far, near = {"dtype": "float16", "weights": {"norm": "2"}}, OURS | {"dtype": "float32"}
    _, line = Disk({digest(far): far, digest(near): near}).start(OURS, configs)
    assert line == (
        '; can use none of 2 MiB on disk, which differs in dtype ("bfloat16" here, "float32" on '
        "disk)"
    )


def test_after_an_upgrade_the_start_line_names_only_the_version(configs):
    ours, old = OURS | {"vllm": "0.36.0"}, described(100, bits=8) | {"vllm": "0.35.0"}
    disk = Disk({digest(old): old})
    assert disk.start(ours, configs)[1].endswith('in vllm ("0.36.0" here, "0.35.0" on disk)')
    older, same = ours | {"vllm": "0.34.0"}, old | {"vllm": "0.36.0"}
    _, line = Disk({digest(one): one for one in (older, same)}).start(ours, configs)
    assert ("vllm" in line, "max_model_len" in line) == (False, True)


def with_key(described, key):
    return described | {"settings": described["settings"] | {"additional_config": {"key": key}}}


def test_the_start_line_names_an_unknown_setting_without_its_values(configs):
    old = with_key(OURS, "hush")
    disk = Disk({digest(old): old})
    _, line = disk.start(with_key(OURS, "hush again"), configs)
    assert line.endswith("which differs in settings.additional_config.key")
    assert "hush" not in repr(disk.manifests)


def twins():
    """Returns two values with the same tag."""
    seen = {}
    for key in (f"hush {number}" for number in itertools.count()):
        if (first := seen.setdefault(repr(hidden(with_key(OURS, key))), key)) != key:
            return first, key
    raise AssertionError


@pytest.mark.parametrize("of_0_1", [False, True])
def test_earlier_kv_with_hidden_values_serves_only_its_own_engine(configs, monkeypatch, of_0_1):
    def start(key, *, adopt=of_0_1):
        fitted = with_key(FITTED, key)["settings"]
        monkeypatch.setattr(stored, "earlier_settings", lambda _: fitted)
        return disk.start(with_key(OURS, key), configs, adopt=adopt)[0]

    key, twin = twins()
    old = with_key(described(100, ("b", "a")), key)
    namespace = EARLIER if of_0_1 else digest(old)
    disk = Disk({namespace: None if of_0_1 else old})
    assert start(twin, adopt=False) == ()
    for _ in range(2):
        assert "hush" not in repr(disk.manifests)
        assert start(key) == (namespace,)
        assert start(twin, adopt=True) == ()


@pytest.mark.parametrize("field", ["fixes", "patches"])
def test_kv_that_may_be_wrong_is_served_only_with_the_option(configs, caplog, field):
    ours = OURS | {field: 1}
    disk = Disk({digest(OURS): OURS, digest(other := described(bits=8)): other})
    assert disk.start(ours, configs)[0] == ()
    assert "1 MiB of KV on disk is from an earlier umbp" in caplog.text
    for _ in range(2):
        assert disk.start(ours, configs, adopt=True)[0] == (digest(OURS),)
    assert disk.start(ours, configs)[0] == ()
    assert disk.manifests[digest(OURS)] == OURS


def test_an_engine_with_a_plugin_adopts_no_kv_of_todays_engine_without_it(configs):
    (disk := Disk({})).start(OURS, configs)
    assert disk.start(OURS | {"patches": "1"}, configs, adopt=True)[0] == ()


def test_a_reset_of_the_last_release_still_ends_the_kv_of_all_launchers(configs, tmp_path):
    launched = OURS | {"environment": {"VLLM_MAX_STOP_STRINGS": "1"}}
    ours = OURS | {"environment": {}}
    disk = Disk({digest(one): one for one in (launched, ours)})
    disk.open_epoch = lambda _: SharedEpoch(tmp_path / "epoch")

    def served():
        earlier, _ = disk.start(ours | {"fixes": 1}, configs, adopt=True)
        return {one[:NAMESPACE_BYTES] for one in earlier}

    assert served() == {digest(launched), digest(ours)}
    for namespace, left in ((ours, {digest(ours)}), (ours | {"fixes": 1}, set())):
        with contextlib.closing(disk.open_epoch(None)) as epoch:
            epoch.narrow_to(digest(namespace))
            epoch.advance()
        assert served() == left


def in_role(accepts):
    media = {"enable_mm_embeds": accepts, "allow_missing_mm_embeddings": accepts}
    return OURS | {"settings": {"model_config": {"multimodal_config": media}}}


def test_the_kv_of_an_earlier_producer_is_served_without_an_option(configs):
    old, other = in_role(False), in_role(False) | {"dtype": "float16"}
    disk = Disk({digest(one): one for one in (old, other)})
    assert disk.start(in_role(True), configs)[0] == (digest(old),)


@pytest.mark.parametrize(("label", "writers"), [(OURS, []), (None, ["unknown"])])
def test_a_start_tells_the_disk_its_release_and_that_of_kv_without_a_label(configs, label, writers):
    (disk := Disk({digest(OURS): label})).start(OURS, configs)
    assert disk.manifests == {digest(OURS): OURS | {"written_by": [*writers, __version__]}}
