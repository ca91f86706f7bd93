# SPDX-License-Identifier: Apache-2.0
"""Lookups of the longest prompts, in several cache groups."""

import contextlib
import threading

import attrs
import numpy as np
import pytest
from lookup_ranks import NAMESPACE, PATIENCE_S, blocks_of, make_question, one_answer, serving

from umbp.backends.base import FROM_DISK, LookupPart, LookupQuestion
from umbp.backends.lookup.breaker import TIMEOUTS_MAX
from umbp.backends.lookup.client import SocketLookupClient
from umbp.backends.lookup.local import KEYS_PER_CALL
from umbp.backends.lookup.messages import MESSAGE_BYTES_MAX, encode_question
from umbp.backends.lookup.ports import KeyPair, RemoteSocket


def hashes_of(tokens):
    return [index.to_bytes(32, "big") for index in range(tokens // 16)]


def question_of(*lists):
    return LookupQuestion(1, 3, tuple(LookupPart(group, one) for group, one in enumerate(lists)))


@contextlib.contextmanager
def asking(folder, way, count=2, **more):
    with serving(folder, count, are_local=way == "direct") as ranks:
        addresses = [rank.path for rank in ranks]
        if way == "port":
            keys = KeyPair.new()
            addresses[-1] = RemoteSocket(ranks[-1].server.open_port("127.0.0.1", keys.public), keys)
        client = SocketLookupClient(addresses, namespace=NAMESPACE, lookup_timeout_ms=100, **more)
        with contextlib.closing(client):
            yield ranks, client


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "tokens", "steps"),
    [
        ("direct", 1_000_000, (1,) * 6),
        ("socket", 1_000_000, (1,) * 6),
        ("port", 10_000_000, (16, 1, 64)),
    ],
)
def test_the_longest_prompts_are_found_block_by_block(tmp_path, way, tokens, steps):
    hashes = hashes_of(tokens)
    lists = [hashes[step - 1 :: step] for step in steps]
    lists.append([one for one in hashes[:100_000] if one[-1] >= 250])  # A window's last blocks.
    question = question_of(*lists)
    assert (len(encode_question(question, NAMESPACE)) > MESSAGE_BYTES_MAX) == (way == "port")
    lacking = hashes[-1], hashes[511]
    with asking(tmp_path, way) as (ranks, client):
        for rank, lost in zip(ranks, lacking, strict=True):
            rank.contains = lambda keys, lost=lost: [not key.endswith(lost) for key in keys]
        answer = client.ask(question) or one_answer(client)
    assert list(map(len, answer.present)) == list(map(len, lists))
    for asked, mask in zip(lists, answer.present, strict=True):
        assert [asked[at] for at in np.flatnonzero(~mask)] == sorted(set(lacking) & set(asked))


def test_further_groups_add_a_few_bytes_to_a_question():
    hashes = hashes_of(64_000)
    lists = hashes[15::16], hashes[:], hashes[:], hashes[1000:], hashes[1003::4], hashes[-1:]
    alone = len(encode_question(question_of(hashes), NAMESPACE))
    assert len(encode_question(question_of(*lists), NAMESPACE)) <= alone + 12 * len(lists)


@pytest.mark.parametrize("way", ["direct", "socket"])
def test_a_long_prompt_may_lie_partly_on_disk(tmp_path, way):
    hashes = hashes_of(16 * 3 * KEYS_PER_CALL)
    tiers = {hashes[KEYS_PER_CALL]: FROM_DISK, hashes[-1]: 0}
    with asking(tmp_path, way, 1) as ((rank,), client):
        rank.contains = lambda keys: bytes(tiers.get(key[-32:], 1) for key in keys)
        answer = client.ask(question_of(hashes)) or one_answer(client)
    assert blocks_of(answer) == [list(range(len(hashes) - 1))]
    assert np.flatnonzero(answer.from_disk[0]).tolist() == [KEYS_PER_CALL]


@pytest.mark.parametrize("way", ["socket", "port"])
def test_a_rank_is_not_blamed_for_long_lookups_that_are_aborted_within_their_time(tmp_path, way):
    now_s, release = 100.0, threading.Event()
    with asking(tmp_path, way, 1, clock=lambda: now_s) as ((rank,), client):
        rank.contains = lambda keys: release.wait(PATIENCE_S) and rank.holds(keys)
        for question_id in range(TIMEOUTS_MAX):
            assert client.ask(attrs.evolve(make_question(question_id), extra_s=3.0)) is None
            now_s += 1.0
            client.forget(question_id)
        refusal = client.ask(make_question(TIMEOUTS_MAX))
        release.set()
        assert refusal is None
        assert client.seen.connections_rebuilt == 0
