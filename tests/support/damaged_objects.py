# SPDX-License-Identifier: Apache-2.0
"""Kinds of damage to objects, and how to apply one in the process that has a node's real pool."""

import contextlib

import numpy as np
from waiting import until

from umbp.backends.base import ObjectLayout
from umbp.backends.mori.checksums import CHECKSUM_BYTES
from umbp.backends.mori.columns import GroupColumns
from umbp.backends.mori.rpc import RpcChannel

SHORT_LEASE = {"UMBP_DRAM_READ_LEASE_MS": "200"}
"""An object can be replaced only after its read lease."""


def one_bit(objects, at=1000):
    objects[0, at] ^= 1


def swapped(objects):
    objects[[0, 1]] = objects[[1, 0]]


def all_zero(objects):
    objects[0] = 0


def zero_page(objects):
    objects[0, 4096:8192] = 0


def swapped_pages(objects):
    objects[0, :8192] = np.roll(objects[0, :8192], 4096)


def swapped_words(objects):
    objects[0, :16] = np.roll(objects[0, :16], 8)


def foreign_page(objects):
    objects[0, :4096] = objects[1, :4096]


def two_top_bits(objects):
    """A plain sum of words would not change."""
    objects[0, [7, 15]] ^= 0x80


def last_bit(objects):
    objects[0, -CHECKSUM_BYTES - 1] ^= 1


DAMAGES = (
    *(one_bit, swapped, all_zero, zero_page, swapped_pages, swapped_words, foreign_page),
    *(two_top_bits, last_bit),
)
"""Each changes the first object of uint8[objects, bytes], and none beyond the second."""


def rewrite(pool, keys, change, *arguments):
    """Lets ``change`` edit the whole objects of group 0, as uint8[keys, bytes]."""
    client = pool._opened.client
    names, size = client.names(keys), pool._opened.columns[0].object_bytes + CHECKSUM_BYTES
    objects, ids = np.zeros((len(names), size), np.uint8), np.arange(len(names))
    columns = GroupColumns(ObjectLayout(0, len(names), [objects.ctypes.data], [size], [size]))
    assert not client.load(names, columns, ids).failed
    change(objects, *arguments)
    with contextlib.closing(RpcChannel(pool._wrong.own_address)) as node:

        def are_gone():
            node.evict(names)
            client.publish()
            return not any(client.contains(names))

        until(are_gone)
    assert client.store(names, columns, ids).object_count == len(names)
    client.publish()
