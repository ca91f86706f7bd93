# SPDX-License-Identifier: Apache-2.0
"""Learns from an engine's requests what its pool should keep. It reads only block hashes.

A request's *output* is its generated tokens, whose KV is decode KV. A prompt or an output *comes
back* when a later prompt contains its hashes. Sizes are numbers of hashes, each for
``hash_block_size`` tokens. Requests are numbered from 1, in the order in which they end.

* ``model.py`` finds what each prompt reuses, and gives the prompt a priority for eviction.
* ``stack.py`` measures how large an LRU pool each reuse needs, with all outputs and with none.
* ``ghost_caches.py`` decides from these measurements whether to store outputs.
* ``outputs.py`` tracks the outputs that have not come back, so that a pool can evict them first.
* ``remnants.py`` keeps a random few of the prompts and outputs that the model has forgotten.
* ``size_judge.py`` decides when the pool is *exclusive*: it evicts its copies of GPU blocks first.
"""

from umbp.retention.learning.model import HitEnds, ReuseModel
from umbp.retention.learning.outputs import Dropped
from umbp.retention.learning.stack import Queued

__all__ = ["Dropped", "HitEnds", "Queued", "ReuseModel"]
