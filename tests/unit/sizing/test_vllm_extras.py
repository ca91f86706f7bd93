# SPDX-License-Identifier: Apache-2.0
"""In vLLM's log, equal token ids share nothing after a different salt, adapter or image."""

import json
import logging

import pytest
from request_logs import json_lines, replayed

HEAD = "(APIServer pid=7) DEBUG 12-03 09:00:0{} [request_logger.py:56] "
TEXT, PAD = list(range(1000, 1640)), [151655] * 320


def request(at, *, ids=TEXT, images="", salt=None, adapter=None, name="chatcmpl-{}"):
    """Returns the lines with the body, with the token ids, and with the adapter."""
    parts = [{"type": "image_url", "image_url": {"url": one}} for one in images]
    body = {"messages": [{"role": "user", "content": parts or "hi"}], "cache_salt": salt}
    lora = adapter and f"LoRARequest(lora_name={adapter!r}, lora_int_id=1)"
    lines = [
        f"Request {at} JSON body: {json.dumps(body)}",
        f"Request {name.format(at)} details: prompt: {'<|image_pad|>' * len(images)!r}, "
        f"prompt_token_ids: {[*ids, at]}, prompt_embeds shape: None.",
        f"Received request {name.format(at)}: params: SamplingParams(n=1), lora_request: {lora}.",
    ]
    return [HEAD.format(at) + line for line in lines]


def in_turn(requests):
    return [line for lines in requests for line in lines]


def at_once(requests):
    return in_turn(zip(*requests, strict=True))


WAYS = {
    "in turn": in_turn,
    "at once": at_once,
    "newest first": lambda requests: in_turn(requests)[::-1],
    "as JSON": lambda requests: json_lines({"message": one} for one in in_turn(requests)).split(
        "\n"
    ),
}
TWO = [*TEXT, *PAD, *TEXT, *PAD, 5]
TRAFFIC = {
    "salts": ([{"salt": one} for one in ("a", "b", None, "a")], [0, 0, 0, 640]),
    "adapters": ([{"adapter": one} for one in ("a", "b", None, "a")], [0, 0, 0, 640]),
    "images": (
        [{"ids": TWO, "images": one} for one in ("ab", "ba", "ac", "ab")],
        [0, 640, 1600, 1920],
    ),
    "a later image": (
        [{"ids": TWO[:1600], "images": "a"}, {"ids": TWO, "images": "ab"}],
        [0, 1600],
    ),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", TRAFFIC)
def test_only_equal_kv_is_shared(read, kind, way):
    given, expected = TRAFFIC[kind]
    log = read("\n".join(WAYS[way]([request(at, **one) for at, one in enumerate(given)])))
    assert ([shared for _, shared in replayed(log)], log.notes.lines()) == (expected, [])


@pytest.mark.parametrize("name", ["cmpl-{}-0", "chatcmpl-of-a-proxy{}"])
def test_a_body_is_found_by_its_id_or_by_its_place(read, name):
    requests = [request(at, salt=one, name=name) for at, one in enumerate("aba")]
    log = read("\n".join(in_turn(requests)))
    assert ([shared for _, shared in replayed(log)], log.notes.lines()) == ([0, 0, 640], [])
    assert read("\n".join(at_once(requests))).notes.may_be_misread == ("proxy" in name)


def test_images_without_their_bodies_are_doubtful(read):
    lines = in_turn(request(at, ids=TWO, images="ab")[1:] for at in range(3))
    assert "which images" in read("\n".join(lines)).notes.misreadings[0]


@pytest.mark.slow
def test_the_lines_are_those_that_vllm_writes(read, caplog, monkeypatch):
    module = pytest.importorskip(
        "vllm.entrypoints.serve.utils.request_logger", reason="this vLLM lacks that logger"
    )
    if not hasattr(module.RequestLogger, "log_request_body"):
        pytest.skip("this vLLM logs no bodies")
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.lora.request import LoRARequest

    monkeypatch.setattr(module.logger, "handlers", [caplog.handler])
    monkeypatch.setattr(module.logger, "propagate", False)
    caplog.set_level(logging.DEBUG, module.logger.name)
    logger = module.RequestLogger(max_log_len=None)
    for salt, adapter, url in ("aaa", "baa", "aba", "aab", "aaa"):
        content = [{"type": "image_url", "image_url": {"url": url}}]
        body = ChatCompletionRequest(
            messages=[{"role": "user", "content": content}], cache_salt=salt
        )
        logger.log_request_body(body)
        lora = LoRARequest(adapter, 1, "/adapter")
        logger.log_inputs(f"chatcmpl-{body.request_id}", None, [*TEXT, *PAD, 5], None, None, lora)
    assert [shared for _, shared in replayed(read(caplog.text))] == [0, 0, 0, 640, 960]
