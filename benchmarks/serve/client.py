# SPDX-License-Identifier: Apache-2.0
"""The client of ``umbp check``, with the development routes that the benchmark needs."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import attrs

from umbp.check import client

_QUIET_STEPS: Final = 5
_RESET_S: Final = 20.0


@attrs.frozen(kw_only=True)
class Client(client.Client):
    """The client of one server, whose model knows ``vocabulary`` tokens."""

    vocabulary: int

    async def counters(self) -> Counter[str]:
        """Returns vLLM's and the connector's counters, each summed over its labels."""
        found: Counter[str] = Counter()
        for family in await self.metrics():
            if family.type == "counter":
                found[family.name] = int(sum(sample.value for sample in family.samples))
        return found

    async def version(self) -> str:
        """Returns vLLM's version."""
        return str((await self.call("GET", "/version"))["version"])

    async def workers(self, method: str, *arguments: str) -> list[Any]:
        """Calls a method of ``WorkerCalls`` in every worker."""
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
