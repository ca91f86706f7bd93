# SPDX-License-Identifier: Apache-2.0
"""Takes the place of vLLM's publisher of KV events, and reads them by the rules of real routers."""

from collections import Counter, defaultdict

import msgspec
from vllm.distributed.kv_events import BlockRemoved, BlockStored, KVEventBatch


class Router:
    """Counts repeated stores, and forgets all media at a clear, as Dynamo and llm-d do.

    Like llm-d, it drops a store whose parent it does not know, unless that is of a window or state.
    It also checks that umbp describes each block of full attention as vLLM does.

    Attributes:
        copies: For each medium, the count of each (group, hash).
        stored: For each medium, the blocks in all stores.
        orphans: Blocks on the GPU whose parent was removed first. Dynamo warns of them.
    """

    def __init__(self):
        self.copies = defaultdict(Counter)
        self.stored = Counter()
        self.clear_count = self.orphans = 0
        self._described = {}

    @property
    def on_host(self):
        return set(self.copies["CPU"])

    @property
    def host_tokens(self):
        """The tokens in the blocks of full attention that are on the host."""
        return sum(len(self._described[one][1]) for one in self.on_host & self._described.keys())

    def knows(self, block):
        return any(block in copies for copies in self.copies.values())

    def publish(self, batch):
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(batch), type=KVEventBatch)
        for event in sent.events:
            if isinstance(event, BlockStored):
                self._store(event)
            elif isinstance(event, BlockRemoved):
                self._remove(event)
            else:
                self.copies.clear()
                self.clear_count += 1

    def _store(self, event):
        self.stored[event.medium] += len(event.block_hashes)
        blocks = [(event.group_idx, one) for one in event.block_hashes]
        if event.kv_cache_spec_kind == "full_attention":
            parents, size = [event.parent_block_hash, *event.block_hashes], event.block_size
            for at, block in enumerate(blocks):
                tokens = event.token_ids[at * size : (at + 1) * size]
                facts = parents[at], tokens, event.extra_keys[at], event.lora_name
                assert self._described.setdefault(block, facts) == facts
            # The parent of a piece of a block is a hash that no block may have.
            if parents[0] and self._is_whole(event) and not self.knows((blocks[0][0], parents[0])):
                return
        self.copies[event.medium].update(blocks)

    def _is_whole(self, event):
        group = event.group_idx
        sizes = (len(facts[1]) for block, facts in self._described.items() if block[0] == group)
        return event.block_size == max(sizes)

    def _remove(self, event):
        copies, group = self.copies[event.medium], event.group_idx
        for block_hash in event.block_hashes:
            copies -= Counter([(group, block_hash)])
            if event.medium == "GPU" and (group, block_hash) not in copies:
                left = (one for one in copies if one[0] == group and one in self._described)
                self.orphans += sum(self._described[one][0] == block_hash for one in left)

    def shutdown(self):
        pass
