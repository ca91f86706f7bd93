# SPDX-License-Identifier: Apache-2.0
"""Takes the place of vLLM's publisher of KV events, and checks umbp's events against vLLM's."""

import msgspec
from vllm.distributed.kv_events import BlockRemoved, BlockStored, KVEventBatch


class Router:
    """``on_host`` has (group, hash) of each block of full attention that umbp has announced."""

    def __init__(self):
        self.on_host = set()
        self._described = {}

    def publish(self, batch):
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(batch), type=KVEventBatch)
        for event in sent.events:
            if isinstance(event, BlockRemoved) and event.medium == "CPU":
                self.on_host -= {(event.group_idx, one) for one in event.block_hashes}
            elif isinstance(event, BlockStored) and event.kv_cache_spec_kind == "full_attention":
                self._store(event)

    def _store(self, event):
        parents, size = [event.parent_block_hash, *event.block_hashes], event.block_size
        for at, block_hash in enumerate(event.block_hashes):
            block = (event.group_idx, block_hash)
            facts = parents[at], event.token_ids[at * size : (at + 1) * size], event.extra_keys[at]
            assert self._described.setdefault(block, facts) == facts
            if event.medium == "CPU":
                self.on_host.add(block)

    def shutdown(self):
        pass
