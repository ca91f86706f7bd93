# SPDX-License-Identifier: Apache-2.0
"""A fingerprint covers weights wherever vLLM puts them, and no scratch memory."""

import pytest
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

from umbp.connector.identity.weights import loading, read_weights


def loaded(prepare=lambda _: None, *, last=0.0, while_loading=lambda _: None, **options):
    model = nn.ModuleDict({"layer": nn.Linear(64, 64, bias=False).requires_grad_(False)})
    with loading(model):
        model.layer.weight.zero_()[-1, -1] = last
        while_loading(model.layer)
    prepare(model.layer)
    return read_weights(model, **options)


def replace(tensor):
    return lambda layer: setattr(layer, "weight", nn.Parameter(tensor, requires_grad=False))


HIDING = {
    "emptied": replace(torch.empty(0)),
    "placeholder": replace(torch.zeros(1)),
    "expanded placeholder": replace(torch.zeros(1).expand(64, 64)),
    "meta": replace(torch.empty(64, 64, device="meta")),
    "deleted": lambda layer: delattr(layer, "weight"),
    "freed": lambda layer: layer.weight.set_(torch.ones(64, 64)).untyped_storage().resize_(0),
}


@pytest.mark.parametrize("how", HIDING)
def test_a_weight_that_a_kernel_takes_away_still_counts(how):
    first, again, other = (loaded(HIDING[how], last=last) for last in (1.0, 1.0, 2.0))
    assert first.fingerprints == again.fingerprints != other.fingerprints
    assert first.unread == []


@pytest.mark.parametrize("how", HIDING)
def test_a_weight_that_was_never_readable_is_reported(how):
    assert loaded(while_loading=HIDING[how]).unread == ["layer.weight"]


def test_a_table_that_stays_in_its_file_is_reported():
    model = nn.ModuleDict({"table": nn.Embedding(0, 64), "other": nn.Embedding(8, 64)})
    model.other.g_idx = nn.Parameter(torch.empty(0))  # As kernels name what they do not need.
    with loading(model):
        pass
    assert read_weights(model).unread == ["table.weight"]


def test_an_empty_weight_of_an_unseen_loader_is_reported():
    layer = nn.Linear(2, 2)
    HIDING["emptied"](layer)
    assert read_weights(layer).unread == ["weight"]


def test_layers_that_take_turns_in_memory_count_as_loaded():
    first, again, other = (
        loaded(replace(torch.rand(64, 64)), last=last, take_turns=True).fingerprints
        for last in (1.0, 1.0, 2.0)
    )
    assert first == again != other


def test_the_parts_of_a_tensor_subclass_count():
    first, other = (
        loaded(replace(TwoTensor(torch.zeros(64, 64), torch.full((64, 64), scale)))).fingerprints
        for scale in (1.0, 2.0)
    )
    assert first != other


@pytest.mark.parametrize(
    ("name", "persistent", "counts"),
    [
        ("_k_scale", True, True),
        ("cos_sin_cache", False, True),
        ("of_a_later_release", False, True),
        ("topk_indices_buffer", False, False),
        ("peer_ptrs", False, False),
    ],
)
def test_buffers_count_unless_they_are_scratch(name, persistent, counts):
    def with_buffer(value):
        return loaded(lambda layer: layer.register_buffer(name, torch.tensor(value), persistent))

    assert (with_buffer(0.02).fingerprints != with_buffer(0.05).fingerprints) == counts
