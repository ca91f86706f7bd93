# SPDX-License-Identifier: Apache-2.0
"""What tests add to ``vllm serve`` with its flags: calls to workers, a connector and a route."""

import attrs
import overlapping
import torch
from starlette.responses import JSONResponse
from torch.utils._pytree import tree_leaves
from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    SupportsHMA,
)
from vllm.sampling_params import RequestOutputKind

from umbp.backends.copying.layers import _HostLoad


def keeping_kv(calls):
    """Declares that the methods of a class change no KV, apart from ``flip_weights``."""
    for name, method in vars(calls).items():
        if callable(method) and name != "flip_weights":
            method.umbp_keeps_kv = True
    return calls


@keeping_kv
class WorkerCalls:
    """vLLM adds these methods to its workers."""

    skip_waits = overlapping.skip_waits

    def overwrite_kv_memory(self, seed):
        """Writes bytes that are finite in every format, because layers of a hybrid share memory."""
        generator = torch.Generator(self.device).manual_seed(seed)
        layers = self.vllm_config.compilation_config.static_forward_context.values()
        tensors = tree_leaves([getattr(layer, "kv_cache", ()) for layer in layers])
        storages = [tensor.untyped_storage() for tensor in tensors if tensor.numel()]
        assert storages
        for storage in {one.data_ptr(): one for one in storages}.values():
            flat = torch.empty(0, dtype=torch.uint8, device=self.device).set_(storage)
            for piece in flat.split(1 << 30):
                piece.random_(0x3C, 0x43, generator=generator)
        torch.get_device_module(self.device).synchronize()

    def slow_down_unnoticed(self):
        """Makes loads in stages slow. They report no time, so umbp goes on overlapping them."""
        load = _HostLoad
        if self.device.type != "cpu":
            from umbp.backends.copying.device_layers import _StreamLoad as load
        load.seconds = lambda _: 1e-6
        overlapping.slow_down(self)

    def flip_weights(self):
        """Writes weights directly, as a trainer does. A second call brings the old ones back."""
        for name, weight in self.get_model().named_parameters():
            if "input_layernorm" in name:
                weight.data[::2] *= -1


@attrs.define
class LostBlocks(KVConnectorMetadata):
    ids: set


class LosingConnector(KVConnectorBase_V1, SupportsHMA):
    """Promises a request's first ``lost_tokens``, and fails to load them inside the step."""

    _planned = _lost = frozenset()

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        return (request.kv_transfer_params or {}).pop("lost_tokens", 0), False

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        count = num_external_tokens // self._vllm_config.cache_config.block_size
        self._planned |= set(blocks.get_block_ids()[0][:count])

    def build_connector_meta(self, scheduler_output):
        planned, self._planned = self._planned, frozenset()
        return LostBlocks(planned)

    def start_load_kv(self, forward_context, **_):
        self._lost |= self._get_connector_metadata().ids

    def get_block_ids_with_load_errors(self):
        lost, self._lost = self._lost, frozenset()
        return set(lost)

    def request_finished_all_groups(self, request, block_ids):
        return False, None

    wait_for_layer_load = save_kv_layer = wait_for_save = lambda *_, **__: None


async def streaming_input(request, call_next):
    """Adds the route ``/pieces``. vLLM's own routes stream only audio into a prompt."""
    from vllm.engine.protocol import StreamingInput

    if request.url.path != "/pieces":
        return await call_next(request)

    async def pieces():
        for piece in (await request.json())["pieces"]:
            yield StreamingInput({"prompt_token_ids": piece})

    sampling = SamplingParams(max_tokens=1, ignore_eos=True, output_kind=RequestOutputKind.DELTA)
    outputs = request.app.state.engine_client.generate(pieces(), sampling, "pieces")
    return JSONResponse([token async for one in outputs for token in one.outputs[0].token_ids])
