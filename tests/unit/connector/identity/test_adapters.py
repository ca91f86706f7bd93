# SPDX-License-Identifier: Apache-2.0
"""vLLM's hashes of a request's blocks cover the content of its adapter."""

import itertools
import os
import shutil
import threading
from unittest import mock

import pytest
from model_changes import write_adapter
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request
from waiting import until

from connector.bench import Bench
from umbp.connector.identity import adapter_files
from umbp.connector.identity.adapter_files import AdapterFiles
from umbp.connector.identity.adapters import AdapterHashes
from umbp.connector.identity.loaded_adapters import LoadedAdapters
from umbp.connector.metadata import LoadedAdapter
from umbp.fsm import Wait

_ids = itertools.count(1)


def request_for(folder, token_count=32, adapter_id=None):
    init_none_hash(sha256)
    number = next(_ids)
    return Request(
        request_id=str(number),
        prompt_token_ids=[7] * token_count,
        sampling_params=SamplingParams(),
        pooling_params=None,
        lora_request=LoRARequest("support", adapter_id or number, str(folder)),
        block_hasher=get_request_block_hasher(16, sha256),
    )


def hashed(request, hashes=None):
    hashes = hashes or AdapterHashes(is_lasting=True)
    reading = hashes.add(request)
    until(lambda: hashes.is_ready(reading, gives_up=False))
    return request.block_hashes


@pytest.mark.parametrize("is_lasting", [True, False])
@pytest.mark.parametrize("file", ["adapter_model.safetensors", "adapter_config.json"])
def test_a_changed_file_changes_every_hash(tmp_path, is_lasting, file):
    hashes = AdapterHashes(is_lasting=is_lasting)
    write_adapter(None, tmp_path, 1)
    before = hashed(request_for(tmp_path), hashes)
    assert hashed(request_for(tmp_path), hashes) == before
    assert (before != request_for(tmp_path).block_hashes) == is_lasting
    (tmp_path / file).write_bytes((tmp_path / file).read_bytes() + b" ")
    assert set(hashed(request_for(tmp_path), hashes)).isdisjoint(before)


def weights_in(folder):
    return folder / "adapter_model.safetensors"


def replace_inode(folder):
    os.replace(shutil.copy(weights_in(folder), folder.parent / "new"), weights_in(folder))


def point_to_a_copy(link):
    copy = shutil.copytree(link, link.parent / "copy")
    link.unlink()
    link.symlink_to(copy)


def flip_a_bit(folder):
    """Keeps the inode, the size and the mtime."""
    file = weights_in(folder)
    before, content = file.stat(), file.read_bytes()
    file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.fixture
def folder(tmp_path):
    write_adapter(None, tmp_path / "first", 1)
    (tmp_path / "link").symlink_to(tmp_path / "first")
    return tmp_path / "link"


@pytest.fixture(params=[True, False], ids=["lasting", "private"])
def hashes(request):
    return AdapterHashes(is_lasting=request.param)


def content_of(folder):
    return AdapterFiles().identify(request_for(folder).lora_request, ask_hub=False)


def ask(folder, hashes):
    return hashed(request_for(folder, adapter_id=1), hashes)


@pytest.mark.parametrize(
    "touch",
    [
        lambda folder: weights_in(folder).chmod(0o400),
        lambda folder: os.utime(weights_in(folder), (1, 1)),
        lambda folder: weights_in(folder).write_bytes(weights_in(folder).read_bytes()),
        lambda folder: shutil.copy(weights_in(folder), f"{weights_in(folder)}.tmp"),
        replace_inode,
        point_to_a_copy,
    ],
    ids=["chmod", "touch", "same bytes", "temporary file", "inode", "link"],
)
def test_the_same_bytes_are_no_change(folder, hashes, touch):
    before = ask(folder, hashes)
    touch(folder)
    assert ask(folder, hashes) == before


def test_a_copy_that_is_under_way_is_no_change(folder, hashes):
    before = ask(folder, hashes)
    hashes.outdated(0, [LoadedAdapter(0, 0, 1, content_of(folder), has_files=True)])
    weights_in(folder).write_bytes(weights_in(folder).read_bytes()[:100])
    assert ask(folder, hashes) == before


def test_one_bit_is_a_change_and_old_files_are_read_once(folder, hashes, monkeypatch):
    monkeypatch.setattr(adapter_files, "_REST_S", 0)
    monkeypatch.setattr(
        adapter_files, "files_digest", read := mock.Mock(wraps=adapter_files.files_digest)
    )
    before = ask(folder, hashes)
    assert (ask(folder, hashes), read.call_count) == (before, 1)
    first_ns = weights_in(folder).stat().st_ctime_ns
    until(
        lambda: weights_in(folder).chmod(0o600) or weights_in(folder).stat().st_ctime_ns > first_ns
    )
    flip_a_bit(folder)
    assert set(ask(folder, hashes)).isdisjoint(before)


def test_a_write_within_one_tick_of_the_file_system_is_a_change(folder, monkeypatch):
    versions = adapter_files._versions(folder)
    monkeypatch.setattr(adapter_files, "_versions", lambda _: versions)
    monkeypatch.setattr(
        adapter_files, "time", mock.Mock(time=lambda: versions[0].changed_ns / 1e9 + 1)
    )
    files, adapter = AdapterFiles(), request_for(folder).lora_request
    before = files.identify(adapter, ask_hub=False)
    flip_a_bit(folder)
    assert files.identify(adapter, ask_hub=False) not in (before, None, "")


def test_files_that_change_while_they_are_read_are_read_again(folder, monkeypatch):
    digest, seeds = adapter_files.files_digest, [2]

    def read_and_replace(files):
        found = digest(files)
        if seeds:
            write_adapter(None, folder.parent / "new", seeds.pop())
            os.replace(weights_in(folder.parent / "new"), weights_in(folder))
        return found

    monkeypatch.setattr(adapter_files, "files_digest", read_and_replace)
    assert hashed(request_for(folder)) == hashed(request_for(folder))


def test_new_bytes_that_take_too_long_to_read_get_no_old_kv(folder, hashes, monkeypatch):
    before = ask(folder, hashes)
    flip_a_bit(folder)
    ended = threading.Event()
    monkeypatch.setattr(adapter_files, "files_digest", lambda _: str(ended.wait()))
    try:
        request = request_for(folder, adapter_id=1)
        reading = hashes.add(request)
        assert not hashes.is_ready(reading, gives_up=True)
        assert hashes.is_ready(reading, gives_up=True)
        assert set(request.block_hashes).isdisjoint(before)
    finally:
        ended.set()


def test_an_output_has_the_hashes_of_the_next_prompt(tmp_path):
    write_adapter(None, tmp_path, 1)
    first = request_for(tmp_path, 5)
    hashed(first)
    first.append_output_token_ids([7] * 27)
    assert first.block_hashes == hashed(request_for(tmp_path))
    assert first.lora_request.lora_path == str(tmp_path)


def test_an_adapter_without_files_shares_nothing(tmp_path):
    assert hashed(request_for(tmp_path / "gone")) != hashed(request_for(tmp_path / "gone"))


def test_a_file_system_that_hangs_holds_neither_scheduler_nor_request(tmp_path, monkeypatch):
    ended = threading.Event()
    monkeypatch.setattr(AdapterFiles, "identify", lambda *_, **__: ended.wait())
    try:
        bench = Bench(adapters=AdapterHashes(is_lasting=True), transfer_timeout_s=5)
        request = request_for(tmp_path)
        for bench.now_s in (0, 4, 6):
            assert request.block_hashes == request_for(tmp_path).block_hashes
            assert bench.ask(request, 0) == (None, False)
            assert bench.core.requests[request.request_id].wait is Wait.ADAPTER
            bench.idle_step()
        assert bench.ask(request, 0) == (0, False)
        assert request.block_hashes != request_for(tmp_path).block_hashes
    finally:
        ended.set()


def test_a_report_counts_from_its_own_step_and_names_all_ranks():
    loaded = LoadedAdapters()
    early = [LoadedAdapter(0, 1, 7, "a"), LoadedAdapter(1, 1, 7, "a"), LoadedAdapter(1, 2, 7, "b")]
    assert (loaded.hear(early, 1), loaded.by_id[7].content) == ({7: False}, "a")
    assert loaded.hear([], 2) == {7: False}
    assert loaded.by_id[7].content not in ("a", "b")
    assert loaded.hear([LoadedAdapter(0, 3, 7, one) for one in "cb"], 3) == {7: True}
    loaded.hear([LoadedAdapter(0, 4, 7, "")], 4)
    assert (loaded.by_id[7].content, loaded.by_id[7].is_present) == ("b", False)


def with_image(folder, adapter_id=1):
    from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange

    request = request_for(folder, adapter_id=adapter_id)
    request.mm_features = [MultiModalFeatureSpec(None, "image", "cat", PlaceholderRange(2, 4))]
    request.block_hashes.clear()
    request.update_block_hashes()
    return request


@pytest.mark.parametrize("is_lasting", [True, False])
def test_each_content_has_its_own_embeddings_but_the_hashes_of_any_engine(tmp_path, is_lasting):
    hashes, keys = AdapterHashes(is_lasting=is_lasting, names_images=True), []
    for seed in (1, 2, 1, 2):
        write_adapter(None, tmp_path, seed)
        found = hashed(request := with_image(tmp_path), hashes)
        keys.append(request.mm_features[0].identifier)
        assert found == hashed(with_image(tmp_path)) or (seed, is_lasting) == (1, False)
    assert keys[0] == keys[2] == "cat" != keys[1] == keys[3]


@pytest.mark.parametrize("resends_images", [True, False])
def test_an_embedding_of_a_wrong_guess_is_never_used_again(tmp_path, resends_images):
    hashes = AdapterHashes(
        is_lasting=True, is_watched=True, names_images=True, resends_images=resends_images
    )
    write_adapter(None, tmp_path, 1)
    guessed = list(hashed(first := with_image(tmp_path), hashes))
    hashes.end_step(hashes.steps.number, [first.request_id])
    hashes.steps.number += 1
    assert hashes.outdated(1, [LoadedAdapter(0, 1, 1, "other files")]) == [first]
    hashes.begin_step()
    assert set(first.block_hashes).isdisjoint(guessed)
    # A worker that keeps a request's images over a preemption must still find their keys.
    assert (first.mm_features[0].identifier != "cat") == resends_images
    assert hashed(second := with_image(tmp_path, adapter_id=2), hashes) == guessed
    assert second.mm_features[0].identifier not in ("cat", first.mm_features[0].identifier)
