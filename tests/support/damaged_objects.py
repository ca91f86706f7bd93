# SPDX-License-Identifier: Apache-2.0
"""Changes objects in the real pool of a node, in the process that has this pool."""

import contextlib

import numpy as np
from waiting import until

from umbp.backends.base import ObjectLayout
from umbp.backends.mori.columns import GroupColumns
from umbp.backends.mori.master.checksums import CHECKSUM_BYTES
from umbp.backends.mori.rpc import RpcChannel

SHORT_LEASE = {"UMBP_DRAM_READ_LEASE_MS": "200"}
"""An object can be replaced only after its read lease."""


def one_bit(objects, at=1000):
    objects[0, at] ^= 1


def swapped(objects):
    objects[[0, 1]] = objects[[1, 0]]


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
