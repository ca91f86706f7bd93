# SPDX-License-Identifier: Apache-2.0
"""The kind of a cache group, for each of vLLM's own classes and for subclasses of plugins."""

import dataclasses

import attrs
import pytest
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.kv_cache_manager import KVCacheManager

from lab.cache_groups import cache_config
from umbp.connector.kv.groups import GroupRules
from umbp.connector.kv.kinds import has_state
from umbp.connector.vllm_compat import group_kind, is_cacheable, why_not_storable

from .group_bench import spec_of, state
from .kind_bench import HAS_MANAGERS, classes, group_of, plugin_of

pytestmark = pytest.mark.oldest
with_managers = pytest.mark.skipif(not HAS_MANAGERS, reason="groups name their manager since 0.35")

# A kind's fields that are not false. The bench's windows have 40 tokens and a margin of 3.
FULL = {"needs_all_blocks": True}
PLAIN_FULL = FULL | {"keeps_all_blocks": True}
DROPS = {"drops_blocks": True}
WINDOW = DROPS | {"window_tokens": 40, "margin_tokens": 3}
PLAIN_WINDOW = WINDOW | {"lookback_tokens": 42}
STATE = {"is_state": True, "has_state_layers": True}
REFUSED, UNCACHED = "refused", "not in the prefix cache"

# For each class: its kind, and that of a plugin's subclass.
MANAGERS = {
    "FullAttentionManager": (PLAIN_FULL, FULL),
    "RSWAManager": (FULL, FULL),
    "SinkFullAttentionManager": (FULL, FULL),
    "SlidingWindowManager": (PLAIN_WINDOW, WINDOW),
    "DFlashSlidingWindowManager": (WINDOW | {"is_tail": True}, WINDOW),
    "ChunkedLocalAttentionManager": (DROPS, DROPS),
    "MambaManager": (STATE | DROPS, REFUSED),
    "CrossAttentionManager": (REFUSED, REFUSED),
    "CircularBufferManager": (UNCACHED, UNCACHED),
    "HiSparseHostManager": (REFUSED, REFUSED),
    "HiSparseSourceManager": (REFUSED, REFUSED),  # Only 0.35.
    "HiSparseHotManager": (UNCACHED, UNCACHED),
    "HiSparseDeviceManager": (UNCACHED, UNCACHED),
    "HiSparseResidentManager": (UNCACHED, UNCACHED),  # Only 0.35.
}
SPECS = {
    "FullAttentionSpec": (PLAIN_FULL, REFUSED),
    "MLAAttentionSpec": (PLAIN_FULL, REFUSED),
    "SlidingWindowSpec": (PLAIN_WINDOW, REFUSED),
    "MambaSpec": (STATE, REFUSED),
    "ChunkedLocalAttentionSpec": (REFUSED, REFUSED),
    "CrossAttentionSpec": (REFUSED, REFUSED),
    "EncoderOnlyAttentionSpec": (REFUSED, REFUSED),
    "HiddenStateCacheSpec": (REFUSED, REFUSED),
    "RSWASpec": (REFUSED, REFUSED),
    "SinkFullAttentionSpec": (REFUSED, REFUSED),
    "SlidingWindowMLASpec": (REFUSED, REFUSED),
    "CircularBufferSpec": (UNCACHED, UNCACHED),
    "HiSparseHotSpec": (UNCACHED, UNCACHED),
    "HiSparseResidentSpec": (UNCACHED, UNCACHED),
    "KpoolTailSpec": (UNCACHED, UNCACHED),
}
KINDS = MANAGERS if HAS_MANAGERS else SPECS


def verdict(group):
    fields = {name: value for name, value in attrs.asdict(group_kind(group)).items() if value}
    if not is_cacheable(group):
        return UNCACHED
    return REFUSED if why_not_storable(group) else fields


def rules_of(*groups):
    manager = KVCacheManager(
        kv_cache_config=cache_config(64, list(groups)),
        scheduler_block_size=16,
        hash_block_size=16,
        max_model_len=1024,
        max_in_flight_tokens=64,
        enable_caching=True,
    )
    return GroupRules(manager)


@pytest.mark.parametrize("name", classes())
def test_each_class_of_vllm_has_its_kind(name):
    assert name in KINDS, "vLLM has a new kind of cache group; see contributing/group-kinds.md"
    own, of_plugin = KINDS[name]
    assert verdict(group_of(classes()[name])) == own
    if isinstance(of_plugin, dict):
        of_plugin = of_plugin | {"unknown_classes": {"Plugin"}}
    assert verdict(group_of(plugin_of(classes()[name]))) == of_plugin


@pytest.mark.parametrize(
    "name", [one for one in classes() if isinstance(KINDS.get(one, [0])[0], dict)]
)
def test_a_known_kind_agrees_with_the_running_manager_and_gets_no_warning(name, caplog):
    rules = rules_of(group_of(classes()[name]))
    (group,) = rules.groups
    assert group.needs_all_blocks == (group.max_blocks is None and not group.is_state)
    assert rules.is_simple == (KINDS[name][0] == PLAIN_FULL)
    assert "does not know" not in caplog.text


@with_managers
@pytest.mark.parametrize("base", ["FullAttentionManager", "ChunkedLocalAttentionManager"])
def test_an_unknown_manager_gets_one_warning(base, caplog):
    plugin = plugin_of(classes()[base])
    assert len(rules_of(group_of(plugin), group_of(plugin)).groups) == 2
    (record,) = caplog.records
    assert "cache manager Plugin, so it stores and restores nothing;" in record.getMessage()


@with_managers
def test_a_step_copies_state_if_the_manager_or_the_spec_is_that_of_mamba():
    spec = spec_of(state())
    fields = {one.name: getattr(spec, one.name) for one in dataclasses.fields(spec) if one.init}
    own_spec = group_of(managers.MambaManager, plugin_of(interface.MambaSpec)(**fields))
    own_manager = group_of(plugin_of(managers.SlidingWindowManager), spec)
    assert has_state(cache_config(8, [own_spec]))
    assert has_state(cache_config(8, [own_manager]))
    assert not group_kind(own_manager).is_state
