# SPDX-License-Identifier: Apache-2.0
"""Where each rank of a simulated engine runs, and which ranks compute equal bytes.

The checks must not learn this from ``umbp.connector.kv.topology``, because they check that module.
"""

from collections.abc import Sequence
from typing import Any

import attrs
from vllm.v1.kv_cache_interface import MambaSpec, MLAAttentionSpec

from lab.releases import vllm_is_before
from lab.sim.options import EngineOptions
from umbp.connector.vllm_compat.dry_run import PlannedPPRank

_IS_OLD = vllm_is_before(0, 35)


@attrs.frozen(eq=False)
class SimRank:
    """One worker.

    Attributes:
        plan: What vLLM tells its connector.
        originals: For each group in which it has layers, the first rank with the same bytes.
    """

    host: int
    plan: PlannedPPRank
    originals: dict[int, int]


def place_ranks(options: EngineOptions, pipeline: Sequence[PlannedPPRank]) -> tuple[SimRank, ...]:
    """Numbers the ranks as vLLM does: along the pipeline, and host by host."""
    ranks = []
    for rank in range(options.rank_count):
        plan = pipeline[rank // options.ranks]
        originals = {
            index: _original(rank, group, options)
            for index, group in enumerate(plan.kv_cache_config.kv_cache_groups)
            if group.layer_names
        }
        ranks.append(SimRank(rank * options.hosts // options.rank_count, plan, originals))
    return tuple(ranks)


def _original(rank: int, group: Any, options: EngineOptions) -> int:
    specs = [group.kv_cache_spec] if _IS_OLD else list(group.kv_cache_specs.values())
    copy = rank % min(_copies(spec, options) for spec in specs)
    # Neighbours with the same head take turns with the tokens, but each has all of a state.
    turns = 1 if isinstance(specs[0], MambaSpec) else options.context_ranks
    return rank - copy + copy % turns


def _copies(spec: Any, options: EngineOptions) -> int:
    """Returns how many neighbouring ranks have the same heads of a layer."""
    if isinstance(spec, MambaSpec):
        return options.ranks if getattr(spec, "tp_replicated", False) else 1
    is_whole = (
        isinstance(spec, MLAAttentionSpec) if _IS_OLD else getattr(spec, "max_tp_shards", None) == 1
    )
    return options.ranks if is_whole else options.head_copies
