# SPDX-License-Identifier: Apache-2.0
"""The client of ``umbp check``, with the development routes that the benchmark needs."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import aiohttp
import attrs

from umbp.check import client

LOADED: Final = "loaded_bytes"
LOADS: Final = "loads"
PREFILL_US: Final = "prefill_us"
"""The time of all ended requests from their first step to their first token."""

_OF_LOADS: Final = {"vllm:umbp_transferred_bytes": LOADED, "vllm:umbp_transfers_started": LOADS}
_QUIET_STEPS: Final = 5
_RESET_S: Final = 20.0


@attrs.frozen(kw_only=True)
class Client(client.Client):
    """The client of one server, whose model knows ``vocabulary`` tokens.

    Attributes:
        sent_s: For each named request, when its clock began. umbp's trace has the same clock.
    """

    vocabulary: int
    sent_s: dict[str, float] = attrs.field(factory=dict)

    def named(self, name: str) -> "Client":
        """Returns a client whose request has this name, also in umbp's trace."""
        return attrs.evolve(self, fields={**self.fields, "request_id": name})

    @asynccontextmanager
    async def _request(
        self, method: str, path: str, body: aiohttp.Payload | None = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        if "request_id" in self.fields:
            self.sent_s[str(self.fields["request_id"])] = time.monotonic()
        async with client.Client._request(self, method, path, body) as response:
            yield response

    async def counters(self) -> Counter[str]:
        """Returns vLLM's and the connector's counters, summed over labels, and the three above."""
        found: Counter[str] = Counter()
        for family in await self.metrics():
            if family.type == "counter":
                found[family.name] = int(sum(sample.value for sample in family.samples))
            if name := _OF_LOADS.get(family.name):
                loads = [one for one in family.samples if one.labels["kind"] == "load"]
                found[name] = int(sum(one.value for one in loads if one.name.endswith("_total")))
            if family.name == "vllm:request_prefill_time_seconds":
                sums = [one.value for one in family.samples if one.name.endswith("_sum")]
                found[PREFILL_US] = int(1e6 * sum(sums))
        return found

    async def version(self) -> str:
        """Returns vLLM's version."""
        return str((await self.call("GET", "/version"))["version"])

    async def workers(self, method: str, *arguments: str) -> list[Any]:
        """Calls a method of ``WorkerCalls`` in every worker. vLLM turns numbers into text."""
        call = {"method": method, "args": arguments}
        return list((await self.call("POST", "/collective_rpc", call))["results"])

    async def settle(self) -> None:
        """Runs a few steps, because some connectors notice the end of a store only in a step."""
        for _ in range(_QUIET_STEPS):
            await self.ask([10], 1)
            await asyncio.sleep(0.01)

    async def forget(self) -> None:
        """Empties vLLM's own prefix cache."""
        give_up_s = time.monotonic() + _RESET_S
        while time.monotonic() < give_up_s:
            await self.settle()
            if (await self.call("POST", "/reset_prefix_cache"))["success"]:
                return
        raise RuntimeError("the prefix cache cannot be emptied: blocks stay in use")


@asynccontextmanager
async def connected(port: int, vocabulary: int) -> AsyncIterator[Client]:
    """Yields the client of a server on this host."""
    async with client.open_session() as session:
        yield Client(session, f"http://127.0.0.1:{port}", vocabulary=vocabulary)
