# SPDX-License-Identifier: Apache-2.0
"""Every change to a model's tensors changes their fingerprints, and nothing else does."""

import math
from unittest import mock

import pytest
import torch
from hypothesis import assume, given, seed, settings
from hypothesis import strategies as st

from umbp.connector.identity import tensors

# With the host "none", tensors on the CPU take the path of a GPU.
pytestmark = pytest.mark.parametrize("host", ["cpu", "none"])

DTYPES = (torch.uint8, torch.float8_e4m3fn, torch.bfloat16, torch.float32, torch.complex64)
VIEWS = {
    "whole": lambda one: one,
    "transposed": lambda one: one.transpose(0, 2),
    "padded": lambda one: one[:, :, 1:],
    "every other": lambda one: one[::2, :, ::2],
    "column": lambda one: one[:, 0, 1],
    "scalar": lambda one: one[0, 0, 1],
}


@st.composite
def models(draw):
    """Tensors of one shape and type. Each comes with a view of the bytes of its elements."""
    shape = draw(st.tuples(st.integers(1, 5), st.integers(1, 7), st.integers(2, 19)))
    dtype, view = draw(st.sampled_from(DTYPES)), VIEWS[draw(st.sampled_from(list(VIEWS)))]
    generator = torch.Generator().manual_seed(draw(st.integers(0, 1000)))
    top = draw(st.sampled_from([1, 2, 256]))
    size = (3, *shape, dtype.itemsize)
    raw = torch.randint(top, size, dtype=torch.uint8, generator=generator)
    return [view(one.view(dtype)[..., 0]) for one in raw], [view(one) for one in raw]


def of(model, host):
    with mock.patch.object(tensors, "PIECE_BYTES", 64):
        return tensors.fingerprints(dict(zip("abc", model, strict=True)), host=host)


def places(tensor):
    return st.tuples(*(st.integers(0, size - 1) for size in tensor.shape))


@pytest.mark.slow
@seed(1)
@settings(max_examples=150)
@given(models(), st.integers(0, 2), st.integers(0, 7), st.data())
def test_one_bit_of_any_element_counts(host, made, which, bit, data):
    model, raw = made
    before = of(model, host)
    assert of(model, host) == before
    raw[which][data.draw(places(raw[which]))] ^= 1 << bit
    assert [name for name, one in of(model, host).items() if one != before[name]] == ["abc"[which]]


@seed(2)
@settings(max_examples=50)
@given(models())
def test_swapped_tensors_count_unless_they_are_equal(host, made):
    (first, second, third), raw = made
    is_same = of([second, first, third], host) == of([first, second, third], host)
    assert is_same == torch.equal(raw[0], raw[1])


@seed(3)
@settings(max_examples=100)
@given(st.integers(0, 39), st.integers(0, 39), st.booleans())
def test_two_changes_do_not_cancel(host, first, second, swaps):
    assume(first != second)
    before = torch.arange(1, 41, dtype=torch.float64) * math.pi
    after = before.clone()
    after[[first, second]] = before[[second, first]] if swaps else -before[[first, second]]
    assert of([after] * 3, host) != of([before] * 3, host)


def test_shape_and_type_count_but_padding_does_not(host):
    padded = torch.zeros(6, 41, dtype=torch.uint8)
    weight = padded[:, :40]
    model = [weight, weight.reshape(40, 6), weight.view(torch.float8_e4m3fn)]
    before = of(model, host)
    assert len(set(before.values())) == 3
    padded[:, 40] = 7
    assert of(model, host) == before
