# SPDX-License-Identifier: Apache-2.0
"""With umbp, vLLM's front end hashes an item by its content, whatever its client calls it.

``test_reusable_kv.py`` has the names that reach the engine, and ``e2e/test_engine_pruned_video.py``
a whole engine.
"""

import json
import uuid
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from PIL import Image
from vllm.config.multimodal import MultiModalConfig
from vllm.multimodal.parse import MultiModalDataParser
from vllm.renderers.base import BaseRenderer
from vllm.renderers.hf import HfRenderer
from vllm.v1.engine.input_processor import InputProcessor

from umbp.connector.vllm_compat import media_names

pytestmark = pytest.mark.oldest

UMBP = {"kv_connector": "UMBPConnector"}
BESIDE = {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [UMBP]}}


def pixels(seed, *shape):
    return np.random.default_rng(seed).integers(255, size=(*shape, 8, 8, 3), dtype="uint8")


MAKERS = {
    "image": ("image", lambda seed: Image.fromarray(pixels(seed))),
    "video": ("video", lambda seed: pixels(seed, 2)),
    "sound": ("audio", lambda seed: np.full(160, seed / 9, dtype="float32")),
    "embeddings": ("image", lambda seed: torch.full((4, 8), float(seed))),
}


class FrontEnd(BaseRenderer):
    """Has only what vLLM's handling of names reads. Its processor only hashes."""

    def __init__(self, transfer=UMBP, encoder=None):
        media_names.name_media_by_content()
        media = MultiModalConfig()
        self.model_config = SimpleNamespace(
            multimodal_config=media, get_multimodal_config=lambda: media
        )
        self.config = SimpleNamespace(
            model_config=self.model_config, kv_transfer_config=transfer, ec_transfer_config=encoder
        )

    def render_messages(self, *_):
        raise NotImplementedError

    def hashes(self, modality, items, names=None, **options):
        renderer = mock.MagicMock(_process_mm_uuids=self._process_mm_uuids)
        processor = renderer.get_mm_processor()
        processor.info.parse_mm_data = MultiModalDataParser().parse_mm_data
        processor.apply = lambda inputs, _: {"mm_hashes": inputs.get_mm_hashes("m", "blake3")}
        data, given = {modality: items}, {modality: names} if names else None
        rendered = BaseRenderer._process_multimodal(renderer, [], data, given, options)
        return rendered["mm_hashes"][modality]


def is_trusted(media_hash, transfer=UMBP, adapter=None):
    """Returns whether an engine takes a rendered hash for a digest."""
    processor = SimpleNamespace(
        vllm_config=FrontEnd(transfer).config,
        lora_config=SimpleNamespace(enable_tower_connector_lora=True),
    )
    identifier = InputProcessor._get_mm_identifier(processor, media_hash, adapter)
    return media_names.is_marked(SimpleNamespace(identifier=identifier, mm_hash=media_hash))


@pytest.mark.parametrize("kind", MAKERS)
@pytest.mark.parametrize("options", [{}, {"max_pixels": 64}], ids=str)
@pytest.mark.parametrize("transfer", [UMBP, BESIDE], ids=["alone", "listed"])
def test_front_ends_agree_on_the_same_content_and_only_on_that(kind, options, transfer):
    (modality, make), first, second = MAKERS[kind], FrontEnd(transfer), FrontEnd(transfer)
    (cat,) = first.hashes(modality, [make(1)], ["clip-0"], **options)
    assert is_trusted(cat)
    assert second.hashes(modality, [make(1)], ["another name"], **options) == [cat]
    for front_end in (first, second):
        assert front_end.hashes(modality, [make(2)], ["clip-0"], **options) != [cat]


def test_a_name_without_data_stands_for_its_last_content_in_this_front_end():
    front_end = FrontEnd()
    for seed in (1, 2):
        sent = front_end.hashes("image", [pixels(seed)], ["photo"])
        front_end.hashes("video", [pixels(seed, 2)], ["photo"])
        assert front_end.hashes("image", [None], ["photo"]) == sent
    (unknown,) = FrontEnd().hashes("image", [None], ["photo"])
    assert not is_trusted(unknown)


def test_a_front_end_forgets_the_name_that_it_has_not_seen_for_longest(monkeypatch):
    monkeypatch.setattr(media_names, "_NAMES_MAX", 2)
    front_end = FrontEnd()
    for name, item in [("a", pixels(1)), ("b", pixels(2)), ("a", None), ("c", pixels(3))]:
        front_end.hashes("image", [item], [name])
    hashes = [front_end.hashes("image", [None], [name])[0] for name in "abc"]
    assert list(map(is_trusted, hashes)) == [True, False, True]


def test_no_name_takes_the_place_of_other_content():
    front_end = FrontEnd()
    for names in (None, ["cat"]):
        (cat,) = front_end.hashes("image", [pixels(1)], names)
        assert front_end.hashes("image", [pixels(2)], [cat.rpartition(":")[2]]) != [cat]


def test_an_item_without_a_name_keeps_its_hash():
    items = [pixels(1), pixels(2)]
    plain = FrontEnd(transfer=None).hashes("image", items)
    assert all(map(is_trusted, FrontEnd().hashes("image", items)))
    assert FrontEnd().hashes("image", items) == plain
    assert FrontEnd().hashes("image", items, ["cat", None])[1] == plain[1]


@pytest.mark.parametrize("fields", [{"transfer": None}, {"encoder": object()}], ids=["alone", "EC"])
def test_names_stay_without_umbp_and_beside_an_encoder_connector(fields):
    (cat,) = FrontEnd(**fields).hashes("image", [pixels(1)], ["cat"])
    assert cat in ("cat", "uuid:cat")


def test_an_id_in_the_exif_data_does_not_count():
    images = [Image.fromarray(pixels(seed)) for seed in (1, 2)]
    for image in images:
        image.getexif()[Image.ExifTags.Base.ImageID] = uuid.UUID(int=1)
    assert len(set(FrontEnd().hashes("image", images))) == 2


@pytest.mark.parametrize("options", [{}, {"max_pixels": 64}], ids=str)
@pytest.mark.parametrize("fields", [{"transfer": None}, {"encoder": object()}], ids=["alone", "EC"])
@pytest.mark.parametrize("name", ["cat", "0" * 64, "umbp-" + "0" * 64, "cat" + media_names.MARK])
def test_no_name_that_stays_is_trusted(name, fields, options):
    hashes = FrontEnd(**fields).hashes("image", [pixels(1)], [name], **options)
    assert not any(map(is_trusted, hashes))


def test_content_is_trusted_beside_an_encoder_connector_and_with_an_adapter():
    (cat,) = FrontEnd(encoder=object()).hashes("image", [pixels(1)])
    assert is_trusted(cat)
    assert is_trusted(cat, adapter=SimpleNamespace(lora_name="red", lora_path="red"))


def test_a_digest_that_a_client_sends_back_is_a_name():
    (cat,) = FrontEnd().hashes("image", [pixels(1)])
    assert not is_trusted(json.loads(json.dumps(cat)))


def test_an_engine_without_umbp_gets_no_mark():
    (cat,) = FrontEnd().hashes("image", [pixels(1)])
    assert not is_trusted(cat, transfer=None)


@pytest.mark.parametrize("transfer", [UMBP, None], ids=["umbp", "alone"])
def test_the_embeddings_of_a_chat_are_trusted(transfer):
    rendered = {"prompt_token_ids": [0] * 4, "mm_kwargs": {}, "mm_hashes": {}}
    rendered["mm_placeholders"] = {}
    with mock.patch("vllm.renderers.hf._build_prompt_embeds_positions", return_value=[(0, 4)]):
        HfRenderer._apply_prompt_embeds_to_engine_input(
            FrontEnd(transfer), rendered, [torch.ones(4, 8)], {}
        )
    assert is_trusted(*rendered["mm_hashes"]["prompt_embeds"]) == bool(transfer)
