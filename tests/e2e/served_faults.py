# SPDX-License-Identifier: Apache-2.0
"""Makes the loads of the ``memory`` backend wrong on a CPU, while they report success."""

import ctypes

import numpy as np
import pytest
from served_plugins import WorkerCalls, keeping_kv

from umbp.backends.copying.host import HostCopier
from umbp.backends.copying.layers import HostLayerCopier, _HostLoad
from umbp.connector.worker.layers import LayerArrival

_PATCHES = pytest.MonkeyPatch()


@keeping_kv
class FaultCalls(WorkerCalls):
    """vLLM adds these methods to its workers. Each fault ends the one before."""

    def no_fault(self):
        _PATCHES.undo()
        # Loads that report no time always overlap, however busy the machine is.
        _PATCHES.setattr(_HostLoad, "seconds", lambda _: 1e-6)

    def skipped_waits(self):
        self.no_fault()
        _PATCHES.setattr(LayerArrival, "wait", lambda *_: None)

    def stale_layer(self, place="0.5"):
        """Leaves one layer of each loaded block as it was. ``place`` is from 0 to below 1."""
        self.no_fault()
        layers = self.vllm_config.model_config.get_total_num_hidden_layers()

        def sparing(copy, blocks_of):
            def load(copier, *given):
                group, block_ids = blocks_of(*given)
                layout = copier._memory.layout(group)
                assert len(layout.range_bytes) == layers
                layer = int(float(place) * layers)
                size = int(layout.range_bytes[layer])
                addresses = layout.addresses(block_ids)[:, layer].tolist()
                stale = [ctypes.string_at(address, size) for address in addresses]
                copy(copier, *given)
                for address, old in zip(addresses, stale, strict=True):
                    ctypes.memmove(address, old, size)

            return load

        _PATCHES.setattr(HostCopier, "load", sparing(HostCopier.load, lambda *given: given[:2]))
        _PATCHES.setattr(_HostLoad, "_copy", sparing(_HostLoad._copy, lambda part, *_: part[:2]))

    def long_loads(self, tokens):
        """Fills all blocks of a load of more than ``tokens`` from its first object."""
        self.no_fault()
        most = int(tokens) // self.vllm_config.cache_config.block_size
        at_once, in_stages = HostCopier.load, HostLayerCopier.load

        def spoiled(offsets):
            return offsets if len(offsets) <= most else np.full_like(offsets, offsets[0])

        def load(copier, group, block_ids, offsets, *rest):
            at_once(copier, group, block_ids, spoiled(offsets), *rest)

        def load_layers(copier, parts, *rest, **named):
            parts = [part._replace(offsets=spoiled(part.offsets)) for part in parts]
            return in_stages(copier, parts, *rest, **named)

        _PATCHES.setattr(HostCopier, "load", load)
        _PATCHES.setattr(HostLayerCopier, "load", load_layers)

    def spoiled_answers(self):
        """Stores block 0 in place of each block that has tokens of an answer."""
        self.no_fault()
        runner, block = self.model_runner, self.vllm_config.cache_config.block_size
        real_step, real_store, requests, has_answer = runner.execute_model, HostCopier.store, {}, {}

        def step(plan, *rest):
            for new in plan.scheduled_new_reqs:
                requests[new.req_id] = len(new.prompt_token_ids) // block, list(new.block_ids[0])
            known = plan.scheduled_cached_reqs
            for name, more in zip(known.req_ids, known.new_block_ids, strict=True):
                requests[name][1].extend(more[0] if more else ())
            for first, blocks in map(requests.get, plan.num_scheduled_tokens):
                has_answer.update({one: index >= first for index, one in enumerate(blocks)})
            return real_step(plan, *rest)

        def store(copier, group, block_ids, offsets):
            is_spoiled = [has_answer.get(one, False) for one in block_ids.tolist()]
            real_store(copier, group, np.where(is_spoiled, 0, block_ids), offsets)

        _PATCHES.setattr(runner, "execute_model", step)
        _PATCHES.setattr(HostCopier, "store", store)

    def swapped_states(self, *groups):
        """Gives each request the recurrent state that the one before should have got."""
        self.no_fault()
        real, last = HostCopier.load, {}

        def load(copier, group, block_ids, offsets, *rest):
            if str(group) in groups:
                offsets, last[group] = last.get(group, offsets), offsets.copy()
            real(copier, group, block_ids, offsets, *rest)

        _PATCHES.setattr(HostCopier, "load", load)
