# SPDX-License-Identifier: Apache-2.0
"""Limits that a client sets for one request, under the names that OffloadingConnector uses."""

from typing import Any

import pytest

from umbp.connector.metadata import unpack_ids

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


@pytest.mark.parametrize("value", [-1, 1.5, "32", True])
@pytest.mark.parametrize("name", ["max_load_tokens", "max_offload_tokens"])
def test_what_is_no_limit_is_ignored_with_one_line_that_says_so(
    name: str, value: object, caplog: pytest.LogCaptureFixture
) -> None:
    bench = Bench()
    bench.store_hashes(2)
    assert bench.ask(request_with(40, **{name: value}), 0) == (32, True)
    (record,) = caplog.records
    message = record.getMessage()
    assert f"{name} is {value!r}" in message
    assert "request a" in message
    assert "\n" not in message
