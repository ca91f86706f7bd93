# SPDX-License-Identifier: Apache-2.0
"""vLLM's real scheduler and both sides of umbp's connector, with a simple sum in place of a model.

The KV of a token is a number that depends on all tokens before it. Each step checks the numbers
that it reads, and they decide the next token. Wrong KV therefore fails a check and also changes the
output.
"""

import functools
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import attrs
import torch
from held_pool import PATIENCE_S, HeldPool
from vllm.config import KVEventsConfig, KVTransferConfig, ModelConfig, VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request, RequestStatus

from lab.builder import (
    make_config,
    make_hasher,
    make_model,
    make_request,
    make_scheduler,
    runner_output,
)
from lab.cache_groups import Layer, cache_config
from umbp.backends.lookup.server import LookupServer
from umbp.connector.kv.layout import kv_memory
from umbp.connector.start.config import ConnectorConfig
from umbp.connector.worker.side import WorkerSide

BLOCK_TOKENS = 16
TOKENS_MAX = 512
STEPS_MAX = 400
"""A generous limit: ten times as long as any of these tests takes."""


@functools.cache
def model_config(folder: Path) -> ModelConfig:
    """A model that never runs, with its files in a folder."""
    (folder / "model.pt").write_bytes(b"identifies the weights for a lasting pool")
    return make_model(TOKENS_MAX, folder, heads=1)


@attrs.frozen
class Engine:
    """Settings of an engine.

    Attributes:
        folder: Folder for its model and its sockets.
        blocks: KV blocks, including vLLM's null block.
        step_tokens: Limit for the tokens of a step.
        role: Its ``kv_role``.
        asynchronous: Whether to schedule a step before the result of the last one is known.
        counts: Whether vLLM collects statistics.
        traces: OTLP endpoint for vLLM's traces; None: no traces.
        requests: Limit for the requests of a step.
        scheduler: Further fields of vLLM's ``SchedulerConfig``.
        options: Options of the connector.
        events: Whether vLLM makes KV events.
    """

    folder: Path
    blocks: int = 64
    step_tokens: int = 64
    role: str = "kv_both"
    asynchronous: bool = False
    counts: bool = False
    traces: str | None = None
    requests: int = 16
    scheduler: dict[str, Any] = attrs.field(factory=dict)
    options: dict[str, Any] = attrs.field(factory=dict)
    events: bool = False

    def vllm_config(self) -> VllmConfig:
        # An answer that is late on a busy machine would be a miss.
        options = {"socket_dir": str(self.folder), "lookup_timeout_ms": 5000, **self.options}
        transfer = KVTransferConfig(
            kv_connector="UMBPConnector",
            kv_connector_module_path="umbp.connector",
            kv_role=self.role,
            kv_connector_extra_config=options,
        )
        config = make_config(
            model_config(self.folder),
            BLOCK_TOKENS,
            transfer,
            max_num_seqs=self.requests,
            max_num_batched_tokens=self.step_tokens,
            async_scheduling=self.asynchronous,
            **self.scheduler,
        )
        config.observability_config.otlp_traces_endpoint = self.traces
        if self.events:
            config.kv_events_config = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
        config.cache_config.num_gpu_blocks = self.blocks
        return config

    def kv_cache_config(self) -> Any:
        return cache_config(self.blocks, [Layer(BLOCK_TOKENS).group("layer")])

    def kv_cache(self) -> torch.Tensor:
        """The KV cache of the only layer."""
        return torch.zeros((self.blocks, 1, BLOCK_TOKENS, 1), dtype=torch.int64)


def _mix(before: int, token: int) -> int:
    return hash((before, token)) >> 1


class Rig:
    """A scheduler and a worker with one rank.

    Attributes:
        pool: The worker's pool.
        scheduler: vLLM's scheduler.
        errors: (request, position) of each wrong KV that a step has read.
        queue: Steps that are scheduled but have not run.
    """

    def __init__(self, engine: Engine) -> None:
        config = engine.vllm_config()
        kv_cache_config = engine.kv_cache_config()
        self._hasher = make_hasher(config, kv_cache_config)
        self.scheduler = make_scheduler(config, kv_cache_config, has_stats=engine.counts)
        self.side = self.scheduler.connector.scheduler_side
        self.pool = HeldPool()
        self._keyspace = self.scheduler.connector._identity.keyspace
        (self._path,) = ConnectorConfig.from_vllm(config).socket_paths(self._keyspace)
        self.kv = engine.kv_cache()
        self._memory = kv_memory({"layer": self.kv}, kv_cache_config)
        self.pool.register(self._memory)
        self.worker = WorkerSide(
            self.pool,
            keyspace=self._keyspace,
            rank=0,
            timeout_ms=int(PATIENCE_S * 1000),
            tell_evictions=engine.events,
        )
        self.start_lookups()
        self.queue: deque[tuple[Any, dict[str, Any]]] = deque()
        self.errors: list[tuple[str, int]] = []
        self.requests: dict[str, Request] = {}

    # ------------------------------------------------------------ the client

    def add(
        self, name: str, tokens: Sequence[int], *, outputs: int = 1, salt: str | None = None,
        headers: dict[str, str] | None = None, priority: int = 0, lora: int = 0,
        resumable: bool = False, **sampling: Any,
    ) -> Request:  # fmt: skip
        """Adds a request that generates ``outputs`` tokens."""
        adapter = LoRARequest(f"tenant {lora}", lora, f"tenant {lora}") if lora else None
        request = make_request(
            name, list(tokens), outputs, self._hasher, sampling=sampling, cache_salt=salt,
            trace_headers=headers, priority=priority, lora_request=adapter, resumable=resumable,
        )  # fmt: skip
        self.scheduler.add_request(request)
        self.requests[name] = request
        return request

    def abort(self, name: str) -> None:
        self.scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)

    def serve(self, name: str, tokens: Sequence[int], **fields: Any) -> list[int]:
        """Runs one request and all its transfers to their end. Returns its output."""
        request = self.add(name, tokens, **fields)
        self.run()
        return list(request.output_token_ids)

    def forget_local(self) -> None:
        """Empties vLLM's own prefix cache."""
        assert self.scheduler.reset_prefix_cache()

    def sleep(self) -> None:
        """Puts the engine to sleep, as vLLM does at level 1 or 2. The GPU loses its KV."""
        assert self.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
        self.worker.fall_asleep()
        self.pool.unregister()
        self.kv.fill_(-1)

    def wake_up(self) -> None:
        self.pool.register(self._memory)
        self.worker.wake_up()

    # ------------------------------------------------------------ the engine

    def run(self) -> int:
        """Runs steps until all work has ended. Returns their number."""
        for count in range(STEPS_MAX):
            if not self.scheduler.has_requests() and not self.queue:
                return count
            self.step()
        raise AssertionError("the engine does not come to rest")

    def step(self) -> Any:
        """Schedules and executes one step."""
        output = self.schedule()
        self.execute()
        return output

    def schedule(self) -> Any:
        output = self.scheduler.schedule()
        known = {}
        for name, count in output.num_scheduled_tokens.items():
            request = self.scheduler.requests[name]
            end = request.num_computed_tokens
            table = self.scheduler.kv_cache_manager.get_block_ids(name)[0]
            known[name] = (request, end - count, end, list(table), not request.is_prefill_chunk)
        self.queue.append((output, known))
        return output

    def execute(self) -> None:
        """Runs the oldest scheduled step in the worker, in vLLM's order."""
        output, known = self.queue.popleft()
        self.worker.take_metadata(output.kv_connector_metadata)
        if output.has_sync_kv_loads:
            self.worker.start_loads()
        errors = len(self.errors)
        sampled = [self._forward(*row) for row in known.values()]
        self.worker.start_loads()
        self.worker.start_stores()
        received, failed = self.worker.poll()
        assert failed <= received
        unread = self.worker.take_error_blocks()
        # vLLM throws away what such a request has computed in this step.
        void = {name for name, (_, _, _, table, _) in known.items() if unread & set(table)}
        self.errors[errors:] = [row for row in self.errors[errors:] if row[0] not in void]
        result = KVConnectorOutput(
            finished_recving=received,
            failed_recving=failed,
            invalid_block_ids=unread,
            kv_connector_worker_meta=self.worker.take_reply(),
        )
        self.scheduler.update_from_output(output, runner_output(list(known), sampled, result))
        if reports := self.scheduler.connector._report_files:
            reports.write.flush(PATIENCE_S)

    def _forward(
        self, request: Request, begin: int, end: int, table: list[int], samples: bool
    ) -> list[int]:
        if request.num_tokens < end:
            # The token before was thrown away while this step was on its way.
            return [0] if samples else []
        numbers = [0]
        for token in request.all_token_ids[:end]:
            numbers.append(_mix(numbers[-1], token))
        flat = self.kv.view(-1)
        places = [table[at // BLOCK_TOKENS] * BLOCK_TOKENS + at % BLOCK_TOKENS for at in range(end)]
        read = flat[places[:begin]].tolist()
        self.errors += [
            (request.request_id, at) for at in range(begin) if read[at] != numbers[at + 1]
        ]
        flat[places[begin:end]] = torch.tensor(numbers[begin + 1 :])
        return [sum(flat[places].tolist()) % 509] if samples else []

    def check_at_rest(self) -> None:
        """Checks that no step has read wrong KV, and that nothing is left."""
        assert self.errors == []
        counters = self.side.counters()
        assert counters["leases_open"] == counters["blocks_pinned"] == 0
        assert counters["requests_live"] == counters["events_refused"] == 0
        assert not self.side.has_open_transfers()
        pool = self.scheduler.kv_cache_manager.block_pool
        assert pool.get_num_free_blocks() == pool.num_gpu_blocks - 1

    def stop_lookups(self) -> None:
        """Stops the lookup server, as if its thread had died."""
        self._lookups.close()

    def start_lookups(self) -> None:
        self._lookups = LookupServer(
            self.pool.tiers_of, keyspace=self._keyspace, rank=0, path=self._path
        )

    def close(self) -> None:
        self.scheduler.shutdown()
        self._lookups.close()
        self.pool.close(PATIENCE_S)


MakeRig = Callable[..., Rig]
"""The type of the fixture ``make_rig``."""
