# SPDX-License-Identifier: Apache-2.0
"""The checks of a backend's class pass ``memory``, and fail on a class that breaks their rule."""

import attrs
import pytest

from umbp.backends.memory import DiskPool, MemoryBackend, MemoryOptions
from umbp.testing.conformance import CLASS_CHECKS, ConformanceError
from umbp.testing.conformance_class import (
    check_adoption,
    check_exclusive,
    check_labels,
    check_tiers,
)


def in_memory(case, folder):
    return MemoryOptions(capacity_bytes=case.capacity_bytes)


def on_disk(case, folder):
    return attrs.evolve(in_memory(case, folder), disk_path=str(folder), disk_capacity_bytes=1 << 24)


class IgnoresSpare(MemoryBackend):
    @classmethod
    def open_worker(cls, options, site):
        return super().open_worker(attrs.evolve(options, eviction_policy="lru"), site)


class PromisesMore(MemoryBackend):
    @classmethod
    def exclusive_bytes(cls, options, rank_count):
        return 2 * options.capacity_bytes


class HasOneLabel(MemoryBackend):
    @classmethod
    def list_kv_on_disk(cls, options, dp_index):
        listed = super().list_kv_on_disk(options, dp_index)
        label = next((one.manifest for one in listed if one.manifest), None)
        return [attrs.evolve(one, manifest=label) for one in listed]


class ForgetsTheDisk(MemoryBackend):
    @classmethod
    def open_worker(cls, options, site):
        pool = DiskPool(options, site)
        pool.tiers_of = lambda keys: bytes(pool._manager.host.lookup(keys))
        return pool


def adopting(choose):
    class Adopts(MemoryBackend):
        @classmethod
        def open_worker(cls, options, site):
            pool = DiskPool(options, site)
            adopt, listed = pool.adopt_namespaces, cls.list_kv_on_disk(options, 0)
            pool.adopt_namespaces = lambda own, _: adopt(own, choose(listed))
            return pool

    return Adopts


@pytest.mark.parametrize("options_in", [in_memory, on_disk])
@pytest.mark.parametrize("check", CLASS_CHECKS)
def test_memory_passes(check, options_in):
    check(MemoryBackend, options_in)


@pytest.mark.parametrize(
    ("check", "backend", "options_in", "message"),
    [
        (check_exclusive, IgnoresSpare, in_memory, "before a spare one"),
        (check_exclusive, PromisesMore, in_memory, "exclusive_bytes is"),
        (check_tiers, ForgetsTheDisk, on_disk, "tiers_of says"),
        (check_labels, HasOneLabel, on_disk, "the disk lists"),
        (check_adoption, adopting(lambda _: []), on_disk, "is not found"),
        (
            check_adoption,
            adopting(lambda listed: [one.namespace for one in listed]),
            on_disk,
            "another namespace",
        ),
    ],
)
def test_a_broken_rule_is_noticed(check, backend, options_in, message):
    with pytest.raises(ConformanceError, match=message):
        check(backend, options_in)
