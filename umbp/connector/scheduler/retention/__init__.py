# SPDX-License-Identifier: Apache-2.0
"""Decides what the pool keeps, and tells the workers.

The scheduler never evicts anything. It sends *refreshes*, each of which names the blocks of one
prefix and their use, and the pool evicts in the order that these give. A *hold* is the refresh of a
waiting request, whose prefix the pool should evict last. A decision takes this path:

1. ``umbp.fsm.refreshes`` says when a request needs a refresh: as it waits, starts, runs and ends.
2. ``policy.py`` passes each finished request to ``learning``, which gives its prompt a priority.
   It also learns whether decode KV is worth its room, and whether the pool should be *exclusive*:
   such a pool evicts its copies of GPU blocks first.
3. ``refreshes.py`` turns both into the step's ``RefreshPlan`` list, and stores again what the
   workers find missing. ``renewals.py`` shortens the repeated holds of a waiting request, and
   ``refresh_timing.py`` keeps refreshes out of the steps before a first token.
4. ``connector/worker/refreshes.py`` turns each plan into keys, and calls ``WorkerPool.refresh``.
5. ``backends/cache/policies/`` orders the objects of umbp's own pools, by default with
   ``priority.py``. MORI's pools have only LRU, so there a refresh counts as one use of each object
   (``backends/mori/refresh.py``).

Two modules change when a block is stored. ``lazy.py`` defers its store until vLLM is about to reuse
the block. ``thrashing.py`` finds out that a pool cannot keep both the waiting and the running
prompts, and the running ones are then stored again at their end.

``sizing/replay.py`` repeats steps 2 and 3 for ``umbp size``, so change both together.
contributing/internals.md has the reasons for the rules.
"""
