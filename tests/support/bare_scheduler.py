# SPDX-License-Identifier: Apache-2.0
"""vLLM's scheduler without umbp, for tests that show faults of vLLM."""

import copy
from unittest import mock

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorBase_V1, SupportsHMA
from vllm.sampling_params import SamplingParams
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from lab.sim.workers import runner_output


class _IdleConnector(KVConnectorBase_V1, SupportsHMA):
    """Holds nothing. It finds only the tokens that a test puts into ``hits``."""

    def __init__(self, config, role, kv_cache_config):  # As the scheduler names them.
        super().__init__(config, role, kv_cache_config)
        self.hits = {}

    def get_num_new_matched_tokens(self, request, _):
        return self.hits.get(request.request_id, 0), request.request_id in self.hits

    def request_finished_all_groups(self, *_):
        return False, None

    def _nothing(self, *_):
        return None

    update_state_after_alloc = build_connector_meta = _nothing
    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _nothing


class BareScheduler:
    """Has no connector, or an idle one."""

    def __init__(self, model, *, has_connector=False):
        config = copy.copy(model.vllm_config)
        if not has_connector:
            config.kv_transfer_config = None
        with mock.patch.object(KVConnectorFactory, "create_connector", _IdleConnector):
            self.scheduler = (AsyncScheduler if model.options.async_scheduling else Scheduler)(
                vllm_config=config,
                kv_cache_config=model.kv_cache_config,
                structured_output_manager=model.structured_output,
                block_size=model.block_tokens,
                hash_block_size=model.hash_tokens,
            )
        self.cache, self._hasher = self.scheduler.kv_cache_manager, model.hasher

    def add(self, name, prompt, answer=1, priority=0, *, stop=(), **fields):
        """Every sampled token is 9. ``fields`` has further arguments of vLLM's ``Request``."""
        sampling = SamplingParams(max_tokens=answer, ignore_eos=True, stop_token_ids=list(stop))
        fields |= {"priority": priority, "block_hasher": self._hasher}
        request = Request(name, list(prompt), sampling, None, **fields)
        self.scheduler.add_request(request)
        return request

    def plan(self, loaded=()):
        """Returns a step and its result, for the scheduler's ``update_from_output``."""
        output = self.scheduler.schedule()
        names = list(output.num_scheduled_tokens)
        tokens = [[] if self.scheduler.requests[one].is_prefill_chunk else [9] for one in names]
        report = KVConnectorOutput(finished_recving=set(loaded)) if loaded else None
        return output, runner_output(names, tokens, report)

    def step(self, loaded=()):
        """Runs a step, in which the loads of the named requests end."""
        output, result = self.plan(loaded)
        self.scheduler.update_from_output(output, result)
        return output
