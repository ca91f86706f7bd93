# SPDX-License-Identifier: Apache-2.0
"""The exhaustive search leaves out no field of the core by accident."""

from exhaustive_world import Bounds

from umbp.fsm import Core, RequestContext, TransferLease

REQUEST_FIELDS = (
    "request_id source generation epoch state deadline_s wake_s local_tokens question_id "
    "hit_end_tokens hit load_begin_tokens answered_s load_job_id skips_lookups skips_stores "
    "planned_tokens store_end_tokens open_leases postponed_stores wait wait_deadline_s is_new "
    "adapter keeps_turn is_parked load joined object_pin "
    "offered_free_blocks is_asked_again asked_blocks lookup_extra_s priority standing"
)
LEASE_FIELDS = (
    "job_id request generation kind epoch parts block_count begin_tokens end_tokens ranks_left "
    "ranks_stalled ranks_arriving pins_blocks synchronous failed attempted failed_after_success "
    "state "
    # A refill differs from a store of free blocks only in a counter, so the codec merges them.
    "deadline_s wake_s is_refill refill_source object_pin is_orphan reserved_blocks "
    # Only ``Steps`` reads these, and the simulator searches it.
    "step delivered_s"
)
CORE_FIELDS = (
    "limits epoch requests leases loads parked_loads reserved_blocks other_loads "
    # Only waits change the next two. ``exhaustive_admission`` encodes them.
    "aside savings "
    "asked_blocks store_waits postponed "
    "filling counters quarantine deadlines pinned_blocks stores_keep_up sync_loads "
    "local_cache_is_stale now_s _all_ranks _table _submitted_s _out emit next_id "
    # Only the connector calls the next three. ``exhaustive_admission`` searches them.
    "steps store_queue queue _handlers"
)


def test_the_codec_knows_every_field_of_the_core() -> None:
    """If you add a field, ``exhaustive_codec`` must encode it or explain why not."""
    assert set(RequestContext.__match_args__) == set(REQUEST_FIELDS.split())
    assert set(TransferLease.__match_args__) == set(LEASE_FIELDS.split())
    assert " ".join(vars(Core(Bounds().limits()))) == CORE_FIELDS
