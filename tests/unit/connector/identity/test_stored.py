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
from umbp.connector.identity.earlier import FIXES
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


TODAY = {"fixes": FIXES, "layers": "1"}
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
        """``described`` lacks the fields that every engine has since 0.16."""
        config = ns(backend=self, backend_options=None, dp_index=0, options=ns(disk_adopt=adopt))
        return survey_disk(config, described | TODAY, *configs)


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
            0,
        )
    assert disk.start(OURS, configs)[0] == ()


def test_an_option_that_stays_set_serves_no_other_weights(configs):
    disk, other = Disk({EARLIER: None, bytes(16): None}), OURS | {"weights": {"norm": "2"}}
    assert disk.start(OURS, configs, adopt=True)[0] == (EARLIER,)
    assert disk.start(other, configs, adopt=True)[0] == ()
    assert Disk({}).start(OURS, configs, adopt=True)[0] == ()


def test_kv_of_0_2_is_served_also_when_free_memory_changes(configs, monkeypatch):
    same = [FITTED, described(100, ("b", "a")), described(100, "digest of a long list")]
    disk = Disk({digest(one): one for one in same})
    assert disk.start(OURS, configs, adopt=True)[0] == tuple(map(digest, same))
    monkeypatch.setattr(stored, "earlier_settings", lambda _: described(99)["settings"])
    assert disk.start(OURS, configs, adopt=True)[0] == tuple(map(digest, same))


def test_kv_of_another_engine_of_0_2_is_never_served(configs):
    others = [described(101), described(100, bits=8), FITTED | {"weights": {"norm": "2"}}]
    assert Disk({digest(one): one for one in others}).start(OURS, configs, adopt=True)[0] == ()


def test_kv_of_0_2_without_the_fingerprint_of_a_weight_serves_one_model(configs, caplog):
    first, second = (OURS | {"weights": {"norm": "1", "files of model": one}} for one in "12")
    disk = Disk({digest(FITTED): FITTED})
    assert disk.start(first, configs)[0] == ()
    assert "whether all weights and settings were the same" in caplog.text
    assert disk.start(first, configs, adopt=True)[0] == (digest(FITTED),)
    assert disk.start(second, configs, adopt=True)[0] == ()


def test_the_start_line_names_the_field_of_the_nearest_engine(configs):
    far, near = {"dtype": "float16", "weights": {"norm": "2"}}, OURS | {"dtype": "float32"}
    _, line, _ = Disk({digest(far): far, digest(near): near}).start(OURS, configs)
    assert line == (
        '; can use none of 2 MiB on disk, which differs in dtype ("bfloat16" here, "float32" on '
        "disk)"
    )


def test_after_an_upgrade_the_start_line_names_only_the_version(configs):
    ours, old = OURS | {"vllm": "0.36.0"}, described(100, bits=8) | {"vllm": "0.35.0"}
    disk = Disk({digest(old): old})
    assert disk.start(ours, configs)[1].endswith('in vllm ("0.36.0" here, "0.35.0" on disk)')
    older, same = ours | {"vllm": "0.34.0"}, old | {"vllm": "0.36.0"}
    _, line, _ = Disk({digest(one): one for one in (older, same)}).start(ours, configs)
    assert ("vllm" in line, "max_model_len" in line) == (False, True)


def test_an_untagged_build_adopts_the_kv_of_its_own_version(configs):
    old, other = (OURS | {"vllm": f"0.1.dev12+g{commit}"} for commit in ("abc", "def"))
    disk, ours = Disk({digest(one): one for one in (old, other)}), f"{old['vllm']} (code 1234)"
    assert disk.start(OURS | {"vllm": ours}, configs)[0] == ()
    assert disk.start(OURS | {"vllm": ours}, configs, adopt=True)[0] == (digest(old),)


def with_key(described, key):
    return described | {"settings": described["settings"] | {"additional_config": {"key": key}}}


def test_the_start_line_names_an_unknown_setting_without_its_values(configs):
    old = with_key(OURS, "hush")
    disk = Disk({digest(old): old})
    _, line, _ = disk.start(with_key(OURS, "hush again"), configs)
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
    def start(key, *, adopt=True):
        fitted = with_key(FITTED, key)["settings"]
        monkeypatch.setattr(stored, "earlier_settings", lambda _: fitted)
        return disk.start(with_key(OURS, key), configs, adopt=adopt)[0]

    key, twin = twins()
    old = with_key(described(100, ("b", "a")), key)
    namespace = EARLIER if of_0_1 else digest(old)
    disk = Disk({namespace: None if of_0_1 else old})
    assert start(twin, adopt=not of_0_1) == ()
    for _ in range(2):
        assert "hush" not in repr(disk.manifests)
        assert start(key) == (namespace,)
        assert start(twin, adopt=True) == ()


def ranked(**fields):
    return {"other_ranks": {f"1.{name}": one for name, one in fields.items()}}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {}),
        ({"fixes": 1}, {}),
        ({}, {"plugins": {"tracer": "tracer 1.0"}}),
        ({}, {"patches": "new"}),
        ({"fixes": 1, "patches": "old"}, {"patches": "new"}),
        (ranked(code="2"), ranked(code="2", layers="2", **{"plugins.tracer": "unset"})),
        (ranked(patches="old"), ranked(patches="new")),
    ],
    ids=str,
)
def test_all_kv_of_earlier_releases_is_served_only_with_the_option(configs, caplog, old, new):
    old, new = OURS | old, OURS | new
    disk = Disk({digest(old): old, digest(other := described(bits=8)): other})
    miss = (), "; can use none of 2 MiB on disk without option disk_adopt", 1 << 20
    assert disk.start(new, configs) == miss
    assert "1 MiB of KV on disk is a miss" in caplog.text
    assert "if you ran no plugin or program that changed the model, set" in caplog.text
    for _ in range(2):
        assert disk.start(new, configs, adopt=True)[::2] == ((digest(old),), 0)
    assert disk.start(new, configs)[0] == ()
    assert disk.manifests[digest(old)] == old  # A rollback still finds it.


@pytest.mark.parametrize("old", [{"patches": "1"}, ranked(patches="1"), {"alone": "1"}], ids=str)
def test_an_ordinary_engine_adopts_no_kv_that_is_known_to_be_patched(configs, old):
    ours = OURS | ranked()
    assert Disk({digest(ours | old): ours | old}).start(ours, configs, adopt=True)[0] == ()


@pytest.mark.parametrize("field", ["patches", "plugins"])
def test_the_option_serves_no_kv_of_another_engine_of_today(configs, field):
    for first, second in itertools.permutations([OURS, OURS | {field: "1"}]):
        (disk := Disk({})).start(first, configs)
        assert disk.start(second, configs, adopt=True)[0] == ()


def test_the_option_says_that_a_pool_without_a_disk_has_nothing_to_adopt(configs, caplog):
    (pool := Disk({})).list_kv_on_disk = lambda *_: None
    with caplog.at_level("INFO"):
        assert pool.start(OURS, configs, adopt=True) == ((), "", 0)
    assert "has no effect" in caplog.text


_OF_0_14 = OURS | {"environment": {}}
RELEASES = [
    OURS | {"environment": {"VLLM_MAX_STOP_STRINGS": "1"}},
    _OF_0_14,
    _OF_0_14 | {"fixes": 1},
    _OF_0_14 | TODAY,
]
"""The manifests of one engine, from 0.9 until today."""


@pytest.mark.parametrize("has_kv", [True, False], ids=["stored since", "empty since"])
@pytest.mark.parametrize("was_reset", [1, 2, 3], ids=["0.14", "0.15", "today"])
def test_a_reset_has_ended_the_kv_of_all_releases_before(configs, tmp_path, was_reset, has_kv):
    listed = [one for at, one in enumerate(RELEASES[:3]) if has_kv or at != was_reset]
    disk = Disk({digest(one): one for one in listed})
    disk.open_epoch = lambda _: SharedEpoch(tmp_path / "epoch")

    def served():
        return {one[:NAMESPACE_BYTES] for one in disk.start(_OF_0_14, configs, adopt=True)[0]}

    assert served() == set(map(digest, listed))
    with contextlib.closing(disk.open_epoch(None)) as epoch:
        epoch.narrow_to(digest(RELEASES[was_reset]))
        epoch.advance()
    assert served() == {digest(one) for one in RELEASES[was_reset:] if one in listed}


def test_the_option_serves_as_many_namespaces_as_0_15_did(configs):
    launchers = [OURS | {"environment": {"VLLM_MAX_STOP_STRINGS": str(x)}} for x in range(2, 8)]
    disk = Disk({digest(one): one for one in (*launchers, _OF_0_14)})
    served = disk.start(_OF_0_14, configs, adopt=True)[0]
    assert (served[0], len(served)) == (digest(_OF_0_14), 1 + 4)


def in_role(accepts):
    media = {"enable_mm_embeds": accepts, "allow_missing_mm_embeddings": accepts}
    return OURS | {"settings": {"model_config": {"multimodal_config": media}}}


def test_the_kv_of_an_earlier_producer_is_served(configs):
    old, other = in_role(False), in_role(False) | {"dtype": "float16"}
    disk = Disk({digest(one): one for one in (old, other)})
    assert disk.start(in_role(True), configs, adopt=True)[0] == (digest(old),)


@pytest.mark.parametrize(("label", "writers"), [(OURS, []), (None, ["unknown"])])
def test_a_start_tells_the_disk_its_release_and_that_of_kv_without_a_label(configs, label, writers):
    (disk := Disk({digest(OURS | TODAY): label and label | TODAY})).start(OURS, configs)
    assert disk.manifests == {
        digest(OURS | TODAY): OURS | TODAY | {"written_by": [*writers, __version__]}
    }
