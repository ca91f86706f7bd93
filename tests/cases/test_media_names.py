# SPDX-License-Identifier: Apache-2.0
"""With umbp, vLLM's front end hashes an item by its content, whatever its client calls it.

``test_reusable_kv.py`` has the names that reach the engine, and ``e2e/test_engine_pruned_video.py``
a whole engine.
"""

import uuid
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from vllm.config.multimodal import MultiModalConfig
from vllm.multimodal.parse import MultiModalDataParser
from vllm.multimodal.processing.inputs import ProcessorInputs
from vllm.renderers.base import BaseRenderer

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
    """Has only what vLLM's handling of names reads."""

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
        data, given = {modality: items}, {modality: names} if names else {}
        parsed = MultiModalDataParser().parse_mm_data(data)
        names = self._process_mm_uuids(data, parsed, given, "request")
        return ProcessorInputs([], parsed, names, options).get_mm_hashes("m", "blake3")[modality]


@pytest.mark.parametrize("kind", MAKERS)
@pytest.mark.parametrize("options", [{}, {"max_pixels": 64}], ids=str)
@pytest.mark.parametrize("transfer", [UMBP, BESIDE], ids=["alone", "listed"])
def test_front_ends_agree_on_the_same_content_and_only_on_that(kind, options, transfer):
    (modality, make), first, second = MAKERS[kind], FrontEnd(transfer), FrontEnd(transfer)
    (cat,) = first.hashes(modality, [make(1)], ["clip-0"], **options)
    assert media_names.is_digest(cat)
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
    assert not media_names.is_digest(unknown)


def test_a_front_end_forgets_the_name_that_it_has_not_seen_for_longest(monkeypatch):
    monkeypatch.setattr(media_names, "_NAMES_MAX", 2)
    front_end = FrontEnd()
    for name, item in [("a", pixels(1)), ("b", pixels(2)), ("a", None), ("c", pixels(3))]:
        front_end.hashes("image", [item], [name])
    hashes = front_end.hashes("image", [None] * 3, list("abc"))
    assert list(map(media_names.is_digest, hashes)) == [True, False, True]


def test_no_name_takes_the_place_of_other_content():
    front_end = FrontEnd()
    for names in (None, ["cat"]):
        (cat,) = front_end.hashes("image", [pixels(1)], names)
        assert front_end.hashes("image", [pixels(2)], [cat.rpartition(":")[2]]) != [cat]


def test_an_item_without_a_name_keeps_its_hash():
    items = [pixels(1), pixels(2)]
    plain = FrontEnd(transfer=None).hashes("image", items)
    assert all(map(media_names.is_digest, plain))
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
