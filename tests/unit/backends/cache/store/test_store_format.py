# SPDX-License-Identifier: Apache-2.0
"""A store's URL, the names of its packs, and the index that a listing gives."""

import os
from unittest import mock

import pytest
from disk_rig import BLOCK, NAMESPACE
from hypothesis import given, settings
from hypothesis import strategies as st
from store_pools import Fleet

from umbp.backends.cache.store import index, sampling
from umbp.backends.cache.store.packs import Pack
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.memory import MemoryBackend, MemoryOptions
from umbp.backends.records import HostSite
from umbp.backends.sharing.options import SharedOptions
from umbp.errors import ConfigError
from umbp.options import parse_options


@pytest.mark.parametrize(
    ("text", "plain"),
    [
        ("file:///mnt/kv", "file:///mnt/kv"),
        (" /mnt/kv/ ", "file:///mnt/kv"),
        ("/mnt/100%25", "file:///mnt/100%2525"),
        ("FILE://localhost/mnt//my%20kv/", "file:///mnt/my kv"),
        ("file:/mnt/kv", "file:///mnt/kv"),
        ("~/kv", f"file://{os.path.expanduser('~')}/kv"),
        ("s3://kvs", "s3://kvs"),
        ("S3://my.kvs//a/b.1/", "s3://my.kvs/a/b.1"),
        ("s3://kvs/a?credentials=instance", "s3://kvs/a?credentials=instance"),
    ],
)
def test_each_spelling_of_a_url_names_one_store(text, plain):
    url = StoreUrl.parse(text)
    assert (str(url), StoreUrl.parse(plain)) == (plain, url)


@pytest.mark.parametrize(
    "text",
    [
        *(
            "kv",
            "file://mnt/kv",
            "gs://kvs/hush",
            "https://kvs.example/hush",
            "s3://",
            "s3://k/../x",
        ),
        *("s3://id:hush@kvs/a", "s3://kvs/a?secret=hush", "s3://kvs/a b", "/mnt/\0"),
    ],
)
def test_another_url_is_refused_and_not_repeated(text):
    with pytest.raises(ConfigError, match="expected file:///absolute/folder or s3://") as caught:
        StoreUrl.parse(text)
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize("kind", [MemoryOptions, SharedOptions])
@pytest.mark.parametrize(
    ("raw", "problem"),
    [
        ({"store_url": "/kv"}, "needs option store_capacity_bytes"),
        ({"store_capacity_bytes": "1TiB"}, "needs option store_url"),
        ({"store_url": "/kv", "store_capacity_bytes": 500}, "500 bytes, which holds no KV"),
        ({"store_url": "kv", "store_capacity_bytes": "1TiB"}, "option store_url is unusable"),
        ({"store_url": "/kv", "disk_path": "/nvme"}, "store_url and disk_path are both set"),
    ],
)
def test_wrong_options_get_one_line(kind, raw, problem):
    with pytest.raises(ConfigError, match=problem):
        parse_options(raw, kind)


def test_an_engine_cannot_give_a_store_to_a_server_that_it_only_joins():
    raw = {"address": "unix:///run/pool", "store_url": "s3://id:hush@kvs"}
    with pytest.raises(ConfigError, match=r"^option store_url is set, .* the flag --store-url$"):
        parse_options(raw, SharedOptions)


def test_no_step_may_wait_for_a_store():
    options = MemoryOptions(store_url="/kv", store_capacity_bytes=1 << 30)
    with pytest.raises(ConfigError, match="a step would wait for the store"):
        MemoryBackend.check_host(options, HostSite(rank_count=1, load_async=False))


def test_format_1_stays_as_users_have_it(tmp_path):
    with Fleet(tmp_path) as fleet:
        for name, token in (("all", b"a"), (NAMESPACE.hex(), b"b")):
            fleet.objects.put(f"epochs/{name}", token * 32)
        host = fleet.host()
        host.write(host.prompt(1, 2))
        (file,) = fleet.files()
    assert file.parents[3] == tmp_path / f"umbp-store-uid{os.geteuid()}/v1"
    assert file.name[3:] == "-0-16384-0001020364d014f3-EctuFNtmcOkCtrhX"
    assert file.read_bytes()[BLOCK : BLOCK + 16].hex() == "d3384648d7e033cce5485dae9bfce4e8"
    assert Pack.parse("packs/06a2b3/1ff/abc" + file.name[3:]).stamp_ms == 0x6A2B3 << 22 | 0x1FFABC


KEYS = [bytes(28) + bytes([one]) for one in range(40)]
PACKS = st.builds(
    lambda keys, stamp: (Pack.of(keys, 100, 0, stamp), keys),
    st.lists(st.sampled_from(KEYS), min_size=1, max_size=24, unique=True),
    st.integers(1, 50),
)


@settings(deadline=None, derandomize=True, max_examples=60)
@given(st.lists(st.lists(PACKS, max_size=3) | st.integers(1, 50), max_size=30))
def test_the_index_has_the_newest_pack_of_each_block_while_the_oldest_go(steps):
    found, live = index.Index(), {}
    with mock.patch.object(index, "_RECENT_MIN", 30):
        for step in steps:
            if isinstance(step, int):
                for path in [one for one in live if Pack.parse(one).stamp_ms <= step]:
                    found.remove(path)
                    del live[path]
            else:
                new = {pack.path: (pack, keys) for pack, keys in step if pack.path not in live}
                found.add({path: pack.stamp_ms for path, (pack, _) in new.items()})
                live |= {path: keys for path, (_, keys) in new.items()}
            assert found.block_count == sum(map(len, live.values()))
            assert found.has(KEYS) == [found.has([key])[0] for key in KEYS]
            for key, (path, position) in zip(KEYS, found.locate(KEYS), strict=True):
                stamps = [Pack.parse(one).stamp_ms for one, keys in live.items() if key in keys]
                assert bool(path) == bool(stamps)
                if stamps:
                    assert (live[path][position], Pack.parse(path).stamp_ms) == (key, max(stamps))


@pytest.mark.parametrize(
    ("link_gb_per_s", "stream_gb_per_s", "reads"), [(0.05, 1, 18), (3, 0.09, 82), (50, 0.02, 82)]
)
def test_a_sample_finds_the_rate_of_many_reads_at_once(link_gb_per_s, stream_gb_per_s, reads):
    class Link:
        """A byte here stands for a thousand."""

        readers, now_s, count = 64, 0.0, 0

        def read(self, path, span, step, is_sample):
            sizes.append(len(span))
            yield memoryview(bytes(len(span)))

        def clock(self):
            if sizes:
                self.now_s += sum(sizes) / min(link_gb_per_s, len(sizes) * stream_gb_per_s) / 1e6
                self.count += len(sizes)
                sizes.clear()
            return self.now_s

    link, sizes = Link(), []
    with mock.patch.object(sampling, "_RANGE_BYTES", 8000):
        rate = sampling.sample_rate(link, [Pack.of(KEYS[:16], 2000, 0, 1)], link.clock)
    assert rate == pytest.approx(1e6 * min(link_gb_per_s, 64 * stream_gb_per_s), rel=1e-3)
    assert link.count == reads
