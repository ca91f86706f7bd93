# SPDX-License-Identifier: Apache-2.0
"""vLLM's hashes of a request's blocks cover the content of its adapter."""

import itertools
import threading

import pytest
from model_changes import write_adapter
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request
from waiting import until

from connector.bench import Bench
from umbp.connector.identity.adapters import AdapterFiles, AdapterHashes
from umbp.fsm import Wait

_ids = itertools.count(1)


def request_for(folder, token_count=32):
    init_none_hash(sha256)
    number = next(_ids)
    return Request(
        request_id=str(number),
        prompt_token_ids=[7] * token_count,
        sampling_params=SamplingParams(),
        pooling_params=None,
        lora_request=LoRARequest("support", number, str(folder)),
        block_hasher=get_request_block_hasher(16, sha256),
    )


def hashed(request, hashes=None):
    hashes = hashes or AdapterHashes(is_lasting=True)
    reading = hashes.add(request)
    until(lambda: hashes.is_ready(request, reading, gives_up=False))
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


def test_an_answer_has_the_hashes_of_the_next_prompt(tmp_path):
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
            assert bench.side.matched_tokens(request, 0) == (None, False)
            assert bench.core.requests[request.request_id].wait is Wait.ADAPTER
            bench.idle_step()
        assert bench.side.matched_tokens(request, 0) == (0, False)
        assert request.block_hashes != request_for(tmp_path).block_hashes
    finally:
        ended.set()
