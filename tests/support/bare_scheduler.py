# SPDX-License-Identifier: Apache-2.0
"""vLLM's scheduler without umbp, for tests that show faults of vLLM."""

import copy
from unittest import mock

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorBase_V1, SupportsHMA

from lab.builder import connector_output, fixed_output, make_request, make_scheduler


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
            self.scheduler = make_scheduler(config, model.kv_cache_config)
        self.cache, self._hasher = self.scheduler.kv_cache_manager, model.hasher

    def add(self, name, prompt, answer=1, priority=0, *, stop=(), **fields):
        """Every sampled token is 9. ``fields`` has further arguments of vLLM's ``Request``."""
        fields |= {"priority": priority, "sampling": {"stop_token_ids": list(stop)}}
        request = make_request(name, list(prompt), answer, self._hasher, **fields)
        self.scheduler.add_request(request)
        return request

    def plan(self, loaded=()):
        """Returns a step and its result, for the scheduler's ``update_from_output``."""
        output = self.scheduler.schedule()
        report = connector_output([], loaded) if loaded else None
        return output, fixed_output(self.scheduler, output, report, token=9)

    def step(self, loaded=()):
        """Runs a step, in which the loads of the named requests end."""
        output, result = self.plan(loaded)
        self.scheduler.update_from_output(output, result)
        return output
