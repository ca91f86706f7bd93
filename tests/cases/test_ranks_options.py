# SPDX-License-Identifier: Apache-2.0
"""Which differences between the commands of an engine's nodes end its start."""

import pytest
from test_engine_arguments import among_several, our_lines, ours
from vllm.config import KVTransferConfig

from umbp.connector.start.ranks import compare_ranks
from umbp.errors import ConfigError

DISK = {"disk_path": "/kv", "disk_capacity_bytes": "1GiB"}
STORE = {"store_url": "file:///kv", "store_capacity_bytes": "1GiB"}
OTHER = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both"}
MODULE = {"kv_connector_module_path": "umbp.connector"}


def compare(first, second):
    """Two nodes with two ranks each."""
    compare_ranks([one and KVTransferConfig(**one) for one in (first, first, second, second)])


@pytest.mark.parametrize(
    ("first", "second", "has", "first_has"),
    [
        (ours(), None, "no --kv-transfer-config", "kv_connector UMBPConnector"),
        (None, ours(), "kv_connector UMBPConnector", "no --kv-transfer-config"),
        (ours(), OTHER, "kv_connector OffloadingConnector", "kv_connector UMBPConnector"),
        (ours(), among_several(ours()), "a MultiConnector of UMBPConnector", "kv_connector"),
        (ours(), ours(backend="embedded"), "backend 'embedded'", "backend 'memory'"),
        (ours(key_namespace="a"), ours(), "no key_namespace", "key_namespace 'a'"),
        (ours(), ours(socket_dir="/s"), "socket_dir '/s'", "no socket_dir"),
        (ours(), ours(**DISK), "disk_capacity_bytes '1GiB', disk_path '/kv'", "no disk_capacity"),
        (ours(**DISK), ours(**STORE), "store_url 'file:///kv'", "no store_url"),
        (ours(**STORE), ours(**STORE | {"store_url": "/b"}), "store_url '/b'", "store_url 'file:"),
        (
            among_several(ours(dedup_tp_replicated_kv=True)),
            among_several(ours(dedup_tp_replicated_kv=False)),
            "dedup_tp_replicated_kv False",
            "dedup_tp_replicated_kv True",
        ),
    ],
)
def test_the_line_names_the_rank_the_value_and_the_fix(first, second, has, first_has):
    fix = "; give every node the same --kv-transfer-config$"
    with pytest.raises(ConfigError, match=f"^rank 2 has {has}, but rank 0 has {first_has}.*{fix}"):
        compare(first, second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (None, OTHER),
        (ours(**STORE), ours(**STORE | {"store_url": "/kv/"})),
        (ours(), ours(backend="memory", key_namespace="") | MODULE),
        (ours(total_capacity_bytes="1GiB"), ours(capacity_bytes="2GiB", timeout_ms=5)),
        (ours(**DISK), ours(disk_path="/other", disk_capacity_bytes="2GiB", report_dir="/r")),
    ],
)
def test_what_belongs_to_a_host_may_differ(first, second, caplog):
    compare(first, second)
    assert our_lines(caplog) == []


def test_an_option_that_only_the_scheduler_reads_gets_a_warning(caplog):
    compare(ours(), ours(lazy_offload=True))
    (line,) = our_lines(caplog)
    assert line.startswith("rank 2 has lazy_offload True, but rank 0 has no lazy_offload;")
