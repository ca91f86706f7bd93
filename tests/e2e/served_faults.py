# SPDX-License-Identifier: Apache-2.0
"""Makes the loads of the ``memory`` backend wrong on a CPU, while they report success."""

import ctypes

import pytest
from served_plugins import WorkerCalls

from umbp.backends.copying.host import HostCopier
from umbp.backends.copying.layers import _HostLoad
from umbp.connector.worker.layers import LayerArrival

_PATCHES = pytest.MonkeyPatch()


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

    def swapped_states(self, *groups):
        """Gives each request the recurrent state that the one before should have got."""
        self.no_fault()
        real, last = HostCopier.load, {}

        def load(copier, group, block_ids, offsets, *rest):
            if str(group) in groups:
                offsets, last[group] = last.get(group, offsets), offsets.copy()
            real(copier, group, block_ids, offsets, *rest)

        _PATCHES.setattr(HostCopier, "load", load)
