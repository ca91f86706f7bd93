# SPDX-License-Identifier: Apache-2.0
"""Says what each cause in a lookup log means, and what to do about it."""

from typing import Final

from umbp.connector.reporting.miss_cause import MissCause
from umbp.explain.meanings import Meaning

_NO_ACTION: Final = "this needs no action"
_SUBCLASS: Final = "derive the class of --scheduler-cls from vLLM's Scheduler"

MORE_CHECKPOINTS: Final = "--prefix-cache-retention-interval adds more checkpoints"
"""Only for a model with sliding windows and no recurrent state. vLLM refuses it for others."""

CAUSES: Final = {
    MissCause.LOOKUPS_OFF: Meaning(
        "the engine does not look up KV", "set option enable_lookup to true"
    ),
    MissCause.FOREIGN_SCHEDULER: Meaning(
        "umbp cannot use this --scheduler-cls with fault tolerance or another connector", _SUBCLASS
    ),
    MissCause.FOREIGN_SCHEDULER_LORA: Meaning(
        "umbp loads no KV of a LoRA adapter under this --scheduler-cls", _SUBCLASS
    ),
    MissCause.UNKNOWN_MANAGER: Meaning(
        "umbp does not know a cache manager of this model", "report this with the model's name"
    ),
    MissCause.EARLIER_LOAD_FAILED: Meaning(
        "a load of this request has failed, so umbp does not look it up again",
        "see the cause in the request's earlier row",
    ),
    MissCause.SKIPS_PREFIX_CACHE: Meaning(
        "vLLM takes no cached KV for this request",
        "send it without prompt_logprobs and skip_reading_prefix_cache, if it can do without them",
    ),
    MissCause.TOO_MANY_LOOKUPS: Meaning(
        "the hit was outdated, and too many lookups were open to repeat its lookup",
        "if this repeats, check whether the host or the pool's server is overloaded",
    ),
    MissCause.PROMPT_TOO_SHORT: Meaning(
        "the prompt is too short to restore a block",
        "if umbp's startup line names a flag for hits inside a block, set it",
    ),
    MissCause.GPU_HIT: Meaning("the GPU has all that umbp could restore", _NO_ACTION),
    MissCause.MAX_LOAD_TOKENS: Meaning(
        "the request's max_load_tokens allows no more",
        "raise or remove max_load_tokens in the request's kv_transfer_params",
    ),
    MissCause.NOT_REUSABLE: Meaning(
        "the rest of the prompt has KV that its block hashes do not identify",
        "avoid --video-pruning-rate and mrope_position_delta",
    ),
    MissCause.LOOKUP_FAILED: Meaning(
        "the lookup failed", "check the pool's server, and the network between the engine's hosts"
    ),
    MissCause.LOOKUP_TIMEOUT: Meaning(
        "the lookup timed out",
        "check whether the host or the pool's server is overloaded, or raise lookup_timeout_ms",
    ),
    MissCause.LOOKUP_CANCELLED: Meaning(
        "the request ended or changed during its lookup, or the cache was reset", _NO_ACTION
    ),
    MissCause.FULL_HIT: Meaning("the hit is as long as vLLM allows", _NO_ACTION),
    MissCause.SLOW_DISK: Meaning(
        "the disk or the store is slower than prefill",
        'use faster storage or more host memory, or set option disk_restore to "always"',
    ),
    MissCause.QUARANTINED: Meaning(
        "a block failed to load recently",
        "fix the cause of that failure; umbp tries again after load_failure_quarantine_ms",
    ),
    MissCause.EPOCH_UNKNOWN: Meaning(
        "umbp cannot read the epoch file, so it could miss a reset",
        "check the volume of disk_path or of the server's socket, or the storage of store_url",
    ),
    MissCause.EVICTED: Meaning(
        "an earlier request had this prefix, but the pool had no room to keep it",
        "enlarge the pool; `umbp size` says by how much",
    ),
    MissCause.EVICTED_OR_DROPPED: Meaning(
        "an earlier request had this prefix; the pool has evicted it, or has not got its store",
        "enlarge the pool, unless the metrics show failed, declined or deferred stores",
    ),
    MissCause.RESET: Meaning(
        "the cache was reset, or the weights changed, after this prefix was stored",
        "if you did not expect this, look for calls of `umbp reset` or reset_prefix_cache",
    ),
    MissCause.NO_CHECKPOINT: Meaning(
        "an earlier request shared more tokens, but the pool has no checkpoint after them",
        "the next prompt with this prefix will hit",
    ),
    MissCause.NOT_STORED_YET: Meaning(
        "a request with this prefix is still running or storing",
        "if later prompts with this prefix miss, too, see their cause",
    ),
    MissCause.PREFIX_CHANGED: Meaning(
        "an earlier prompt had much of this text, but after other tokens",
        "remove what changes, or move it behind the text that stays; in the first block, another "
        "cache_salt or LoRA adapter has the same effect",
    ),
    MissCause.DISK_UNAVAILABLE: Meaning(
        "the disk or the store may have more, but it is opening, has failed, or is not in use",
        "`umbp status` and the engine's log show its state; if another engine holds the disk, end "
        "that engine, or give each its own disk_path",
    ),
    MissCause.NEW_TURN: Meaning(
        "the prompt continues an earlier one, and only what this pool has not seen is prefilled",
        "this needs no action, unless another replica has served the turns between; to see that, "
        "give `umbp explain` the report_dir of each",
    ),
    MissCause.NEVER_STORED: Meaning(
        "no request has stored the next block since the pool started",
        "a first prompt needs no action; if another engine has served it, give `umbp explain` the "
        "report_dir of both; if this one has, check kv_role and max_offload_tokens",
    ),
    MissCause.NOT_IN_POOL: Meaning(
        "the pool lacks a block, and umbp does not know whether it ever had it",
        "a first prompt needs no action; if the pool has had it, enlarge the pool",
    ),
    MissCause.OTHER_CONNECTOR: Meaning(
        "vLLM took the hit of another connector",
        "list umbp first in the MultiConnector, unless this is a decode engine",
    ),
    MissCause.HIT_UNUSED: Meaning(
        "vLLM started the request without umbp's hit",
        f"if this repeats, {_SUBCLASS}, or else report it",
    ),
    MissCause.LOAD_NOT_STARTED: Meaning(
        "the load did not start: vLLM's blocks did not fit the hit, or a step outlasted timeout_ms",
        "if the engine's log says `vLLM gave blocks for`, report it",
    ),
    MissCause.LOAD_FAILED: Meaning(
        "the load failed",
        "if objects are missing, enlarge the pool; otherwise, fix the fault that the row names",
    ),
    MissCause.LOAD_TIMEOUT: Meaning(
        "the load timed out",
        "check the GPU, the disk or store, and the pool's server, or raise timeout_ms",
    ),
}
"""``what`` says what has happened, and ``advice`` what an operator can do."""
