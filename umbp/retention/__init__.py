# SPDX-License-Identifier: Apache-2.0
"""Decides what the pool keeps. Every rule for eviction is in this package.

It never evicts anything itself. It proposes *refreshes*, each of which names the blocks of one
prefix and their use, and the pool evicts in the order that these give. It also proposes to store
blocks again. The core permits such a store, or does not, so a mistake here can cost only hits.

The scheduler and ``umbp size`` both drive ``planner.Retention``, so read that first.

================= =============================================================================
``engine``        what this package sees of an engine
``proposals``     what it returns
``records``       what it keeps: one record for each request
``hold_queue``    which waiting requests get a *hold*, which has the pool evict a prefix last
``refreshes``     when holds begin and are renewed, and when a running request is refreshed
``holds``         which hashes a hold names. ``renewals`` shortens the repeated ones
``checks``        which refreshes ask what the pool has lost
``thrashing``     when the pool may lose running prompts, so that it keeps the waiting ones
``policy``        priorities, decode KV and the exclusive mode, as ``learning`` judges them
``deferral``      when a deferred store begins, and which priority its blocks get
================= =============================================================================

contributing/internals.md has the reasons for the rules, and retention.md what each is worth.
"""
