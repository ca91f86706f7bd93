# SPDX-License-Identifier: Apache-2.0
"""Limits that a client sets for one request, under OffloadingConnector's and LMCache's names."""

from typing import Any

import pytest

from umbp.connector.metadata import unpack_ids
from umbp.connector.scheduler.admission_options import AdmissionOptions

from .bench import Bench
from .fakes import FakeRequest


def request_with(tokens: int, **limits: Any) -> FakeRequest:
    request = FakeRequest.of("a", tokens)
    request.kv_transfer_params = limits
    return request


@pytest.mark.parametrize(
    ("limit", "local", "expected"),
    [
        (0, 0, 0),
        (15, 0, 0),  # No whole block.
        (40, 0, 32),
        (40, 16, 32),  # Tokens that vLLM has by itself do not count.
        (1000, 0, 96),
    ],
)
def test_a_request_loads_no_more_tokens_than_it_allows(
    limit: int, local: int, expected: int
) -> None:
    bench = Bench()
    bench.store_hashes(6)
    found, _ = bench.ask(request_with(100, max_load_tokens=limit), local)
    assert found == expected
    assert bench.core.counters.lookups == (expected > 0)


@pytest.mark.parametrize(("limit", "stored"), [(0, 0), (15, 0), (33, 2), (1000, 6)])
def test_a_request_stores_no_more_tokens_than_it_allows(limit: int, stored: int) -> None:
    bench = Bench()
    request = request_with(100, max_offload_tokens=limit)
    table = bench.admit(request)
    plans = bench.run_prompt(request, table).stores
    assert [unpack_ids(plan.parts[0].block_ids).tolist() for plan in plans] == (
        [table[:stored]] if stored else []
    )


UNREADABLE = pytest.mark.parametrize("value", [-1, 1.5, "32", True, False, [0], float("nan")])


@UNREADABLE
def test_an_unreadable_limit_on_loads_is_ignored(value: object) -> None:
    bench = Bench()
    bench.store_hashes(2)
    assert bench.ask(request_with(40, max_load_tokens=value), 0) == (32, True)


@UNREADABLE
@pytest.mark.parametrize("name", ["max_offload_tokens", "lmcache.max_offload_tokens"])
def test_an_unreadable_limit_on_stores_counts_as_zero(name: str, value: object) -> None:
    assert AdmissionOptions().store_end(request_with(100, **{name: value})) == 0


@pytest.mark.parametrize(
    ("params", "end"),
    [
        ({"lmcache.skip_save": True, "max_offload_tokens": 64}, 0),
        ({"lmcache.max_offload_tokens": 32, "max_offload_tokens": 64}, 32),
        ({"lmcache.max_offload_tokens": 64, "max_offload_tokens": 32}, 32),
        ({"max_offload_tokens": 32.0}, 32),
        ({"max_offload_tokens": None, "lmcache.skip_save": False}, 100),
        ("no mapping", 100),
    ],
)
def test_the_lowest_limit_on_stores_counts(params: Any, end: int) -> None:
    request = FakeRequest.of("a", 100)
    request.kv_transfer_params = params
    assert AdmissionOptions(save_decode_cache=False).store_end(request) == end


@pytest.mark.parametrize(
    ("name", "effect"),
    [("max_load_tokens", "ignores it"), ("max_offload_tokens", "stores nothing")],
)
def test_an_unreadable_limit_gets_one_line_without_its_value(
    name: str, effect: str, caplog: pytest.LogCaptureFixture
) -> None:
    bench, request = Bench(), request_with(40, **{name: "secret"})
    bench.side.queued(request)
    bench.run_prompt(request, bench.admit(request))
    (message,) = caplog.messages
    assert message.startswith(f"{name} in the kv_transfer_params of request a ")
    assert effect in message
    assert "secret" not in message
