# SPDX-License-Identifier: Apache-2.0
"""Restores on a simulated engine whose cache still has attention blocks of the prompt."""

from collections import Counter
from unittest import mock

from sim_resets import forget_stored_attention


def first_hashes(engine, request, tokens):
    return set(request.source.block_hashes[: tokens // engine.world.model.hash_tokens])


def keep_attention(engine, request, tokens):
    """Leaves in vLLM's cache only the attention blocks among a request's first ``tokens``."""
    engine.forget(first_hashes(engine, request, tokens).__contains__)


def drop_stored_attention(engine, request, tokens):
    """Evicts the same blocks from the pool."""
    forget_stored_attention(engine, first_hashes(engine, request, tokens))


def serve(engine, prompt, answer=3):
    """Returns where the engine begins to compute a prompt, and the blocks loaded for each group."""
    begins, loaded, schedule = [], Counter(), engine.schedule
    leases = engine.connector.scheduler_side.core.leases

    def watch():
        batch = schedule()
        begins.extend(work.begin for work in batch.work)
        for plan in batch.metadata.loads:
            for part in leases[plan.job_id].parts:
                loaded[part.group_index] += len(part.block_ids)
        return batch

    with mock.patch.object(engine, "schedule", watch):
        if prompt is not None:
            engine.add(prompt, answer)
        engine.drain(2000)
    return begins[0], loaded


def check_partial_restores(engine, prompt, kept_tokens):
    """Checks that a restore ends where a whole one does, and loads no block that the GPU has."""
    groups = engine.world.model.groups
    serve(engine, prompt)
    request = engine.requests[-1]
    engine.forget()
    end, whole = serve(engine, prompt)
    assert end > 0
    for kept in kept_tokens:
        keep_attention(engine, request, kept)
        saved = Counter(
            {at: min(kept, end) // one.block_tokens for at, one in enumerate(groups) if one.is_full}
        )
        assert serve(engine, prompt) == (end, whole - saved), kept
    return end
