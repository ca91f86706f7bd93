# SPDX-License-Identifier: Apache-2.0
"""A volume that stalls, a neighbour's reset and a changed adapter cost only their own hits.

All tests share one engine, which has every kind of file. They run inside its process.
"""

import errno
import itertools
import shutil
import time

import pytest
from engine import EngineSettings, full_blocks, prompt
from model_changes import write_adapter
from volumes import file_calls, stalled
from waiting import until

from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.disk_state import DiskState
from umbp.backends.shared_epoch import SharedEpoch
from umbp.connector.identity.epoch_watch import LATE_S

pytestmark = [pytest.mark.xslow, pytest.mark.shared]

LENGTH = 100  # Two steps.
COVERED = full_blocks(LENGTH)
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def volume(tmp_path_factory):
    return tmp_path_factory.mktemp("volume").resolve()


@pytest.fixture(scope="module")
def engine(engines, volume, tmp_path_factory):
    options = {
        "disk_path": str(volume / "kv"),
        "disk_capacity_bytes": "256MiB",
        "disk_restore": "always",  # A read that has met a stall makes the disk look slow.
        "total_capacity_bytes": "2MiB",
        "report_dir": str(volume / "reports"),
        "trace_bytes": "1GiB",
        "explain_lookups": 1000,
    }
    arguments = {"enable_lora": True, "max_loras": 2, "max_cpu_loras": 2, "dtype": "bfloat16"}
    process = engines.process()
    process.start(
        EngineSettings(options=options, arguments=arguments), tmp_path_factory.mktemp("models")
    )
    return process


def new_prompt(length=LENGTH):
    return prompt(length, seed=6500 + next(_numbers))


def ask(engine, tokens, adapter=None):
    return engine.answer(tokens, max_tokens=4, adapter=adapter)


def restored(engine, tokens, adapter=None):
    assert engine.reset_local()
    return ask(engine, tokens, adapter).external_tokens


def only_on_disk(engine):
    """Returns a prompt that has left host memory."""

    def pool():
        return engine.workers(worker_side)[0].pool_stats()

    def written():
        return pool().disk["bytes_written_to_disk"]

    def store(tokens):
        """Waits for the disk, which would skip prompts if it fell behind."""
        lead = written() - engine.counters()["bytes_stored"]
        ask(engine, tokens)
        until(lambda: written() - engine.counters()["bytes_stored"] >= lead)

    store(tokens := new_prompt())
    full = written() + 2 * pool().capacity_bytes
    while written() < full:
        store(new_prompt(300))
    return tokens


def wait_for_the_disk(engine):
    """Sends no request: it would compute the prompt again, and hide that the disk has lost it."""
    time.sleep(LATE_S)  # The state lags a little behind a stall.
    side = engine.workers(worker_side)[0]
    until(lambda: any(side.pool_stats().disk[one.gauge] for one in (DiskState.OK, DiskState.SLOW)))


def worker_side(_):
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    return get_kv_transfer_group().worker_side


def neighbour(engine, volume, namespace=None):
    """Returns the epoch file as another engine has it, by default one with the same model."""
    epoch = SharedEpoch(open_folder(volume / "kv").epoch_path)
    own = engine.scheduler.connector._identity.keyspace.namespace
    epoch.narrow_to(own if namespace is None else namespace)
    return epoch


def new_adapter(folder, seed, name="red", **fields):
    from vllm.lora.request import LoRARequest

    write_adapter(None, folder, seed)
    return LoRARequest(name, next(_numbers), str(folder), **fields)


def same_id(adapter, **fields):
    return type(adapter)(adapter.lora_name, adapter.lora_int_id, adapter.lora_path, **fields)


def new_id(adapter):
    return type(adapter)(adapter.lora_name, next(_numbers), adapter.lora_path)


def load(engine, adapter):
    """Does what ``/v1/load_lora_adapter`` does."""
    assert engine._engine.add_lora(adapter)


def no_step_touches_a_file(engine, volume, folder):
    adapter, tokens = new_adapter(folder, 1), only_on_disk(engine)
    with file_calls() as first:
        assert restored(engine, tokens) == COVERED
        ask(engine, tokens, adapter)
        assert restored(engine, tokens, adapter) == COVERED
        engine.scheduler.connector.get_kv_connector_stats()
    neighbour(engine, volume).advance()
    with file_calls() as found:
        ask(engine, tokens, same_id(adapter, load_inplace=True))
        assert engine.reset_all()
        ask(engine, tokens)
    assert first | found == set()
    with file_calls() as found:
        neighbour(engine, volume)
    assert found, "the check sees nothing"


def a_stall_costs_only_the_hits_of_the_volume(engine, volume, _):
    adapter = new_adapter(volume / "adapter", 1)
    ask(engine, with_adapter := new_prompt(), adapter)
    for error in (None, OSError(errno.EIO, "Input/output error")):
        on_disk = only_on_disk(engine)
        ask(engine, in_memory := new_prompt())
        with stalled(volume / "kv" if error else volume, error):
            assert ask(engine, in_memory).local_tokens == COVERED
            assert restored(engine, in_memory) == COVERED
            assert restored(engine, [*on_disk[:32], 7]) == 0
            assert restored(engine, with_adapter, None if error else adapter) == 0
            assert engine.reset_local()
        wait_for_the_disk(engine)
        assert restored(engine, on_disk) == COVERED
    assert restored(engine, with_adapter, adapter) == COVERED


def a_reset_during_a_stall_counts_when_the_volume_is_back(engine, volume, _):
    on_disk, theirs = only_on_disk(engine), neighbour(engine, volume)
    theirs.advance()
    with stalled(volume):
        assert restored(engine, on_disk[:33]) == 0
    assert restored(engine, on_disk) <= 32


def a_reset_reaches_the_engines_with_the_same_model_at_once(engine, volume, _):
    ask(engine, tokens := new_prompt())
    other = neighbour(engine, volume, b"another model...")
    theirs = other.advance()
    assert ask(engine, tokens).local_tokens == COVERED
    assert restored(engine, tokens) == COVERED
    assert engine.reset_all()
    assert other.current() == theirs
    # An engine of umbp 0.7 names no namespace.
    for namespace in (None, b"") * 3:
        ask(engine, tokens)
        neighbour(engine, volume, namespace).advance()
        answer = ask(engine, tokens)
        assert answer.local_tokens == answer.external_tokens == 0


class Tenant:
    """An adapter whose files change from seed 1 to seed 2, and the right answers for both."""

    def __init__(self, engine, folder):
        self.engine, self.folder, self.tokens = engine, folder, new_prompt()
        self.old, self.new = (
            ask(engine, self.tokens, new_adapter(folder.with_name(f"{seed}"), seed, "x")).tokens
            for seed in (1, 2)
        )
        assert self.old != self.new
        self.adapter = new_adapter(folder, 1)

    def write(self, seed):
        write_adapter(None, self.folder, seed)

    def ask(self):
        return ask(self.engine, self.tokens, self.adapter)


def a_request_between_files_and_load(tenant):
    assert tenant.ask().tokens == tenant.old
    tenant.write(2)
    assert tenant.ask().tokens == tenant.old
    tenant.adapter = new_id(tenant.adapter)


def new_files_before_the_first_request(tenant):
    load(tenant.engine, tenant.adapter)
    tenant.write(2)
    assert tenant.ask().tokens == tenant.old
    tenant.adapter = new_id(tenant.adapter)


def a_load_in_place(tenant):
    assert tenant.ask().tokens == tenant.old
    tenant.write(2)
    load(tenant.engine, same_id(tenant.adapter, load_inplace=True))


def a_load_in_place_under_a_request(tenant):
    engine = tenant.engine
    running = engine.submit(tenant.tokens, max_tokens=1, adapter=tenant.adapter)
    engine.step_until(lambda _: engine.state(running) == "RUNNING")
    tenant.write(2)
    load(engine, same_id(tenant.adapter, load_inplace=True))
    assert engine.finish(running)[0].tokens == tenant.new[:1]
    engine.settle()


def an_adapter_changes(engine, _, folder, change):
    folder.mkdir()
    tenant, tokens = Tenant(engine, folder / "red"), new_prompt()
    others = [None, new_adapter(folder / "blue", 3, "blue")]
    epoch = engine.scheduler.connector.scheduler_side.core.epoch
    for other in others:
        ask(engine, tokens, other)
    change(tenant)
    assert [ask(engine, tokens, other).local_tokens for other in others] == [COVERED] * 2
    first = tenant.ask()
    # Only a request that has started again has left KV of the new files.
    has_restarted = change is a_load_in_place_under_a_request
    assert first.tokens == tenant.new
    assert (first.local_tokens, first.external_tokens) == (COVERED * has_restarted, 0)
    assert engine.reset_local()
    again = tenant.ask()
    assert (again.tokens, again.external_tokens) == (tenant.new, COVERED)
    assert [restored(engine, tokens, other) for other in others] == [COVERED] * 2
    assert engine.scheduler.connector.scheduler_side.core.epoch == epoch

    # Nothing that the new files have computed has the name of the old ones.
    tenant.write(1)
    tenant.adapter = new_id(tenant.adapter)
    assert engine.reset_local()
    back = tenant.ask()
    assert back.tokens == tenant.old
    assert (back.external_tokens < COVERED) == has_restarted


def no_load_is_for_files_that_the_worker_lacks(engine, _, folder):
    folder.mkdir()
    tenant = Tenant(engine, folder / "red")
    ask(engine, tenant.tokens, new_adapter(folder / "elsewhere", 2))
    load(engine, tenant.adapter)
    tenant.write(2)
    assert engine.reset_local()
    loaded = engine.counters()["bytes_loaded"]
    assert tenant.ask().tokens == tenant.old
    assert engine.counters()["bytes_loaded"] == loaded


def an_adapter_keeps_its_hits_without_its_files(engine, _, folder):
    adapter, tokens = new_adapter(folder, 1), new_prompt()
    load(engine, adapter)
    shutil.rmtree(folder)
    first = ask(engine, tokens, adapter)
    assert restored(engine, tokens, adapter) == COVERED
    write_adapter(None, folder, 2)
    load(engine, same_id(adapter, load_inplace=True))
    shutil.rmtree(folder)
    assert engine.reset_local()
    loaded = engine.counters()["bytes_loaded"]
    assert ask(engine, tokens, adapter).tokens != first.tokens
    assert engine.counters()["bytes_loaded"] == loaded
    ask(engine, tokens, adapter)
    assert restored(engine, tokens, adapter) == COVERED


@pytest.mark.parametrize(
    "check",
    [
        no_step_touches_a_file,
        a_stall_costs_only_the_hits_of_the_volume,
        a_reset_during_a_stall_counts_when_the_volume_is_back,
        a_reset_reaches_the_engines_with_the_same_model_at_once,
        no_load_is_for_files_that_the_worker_lacks,
        an_adapter_keeps_its_hits_without_its_files,
    ],
)
def test_engine(engine, volume, tmp_path, check):
    engine.run(check, volume, tmp_path / "adapter")
    assert engine.unrest() == []


@pytest.mark.parametrize(
    "change",
    [
        a_request_between_files_and_load,
        new_files_before_the_first_request,
        a_load_in_place,
        a_load_in_place_under_a_request,
    ],
)
def test_a_changed_adapter_costs_only_its_own_hits(engine, volume, tmp_path, change):
    engine.run(an_adapter_changes, volume, tmp_path / "adapters", change)
    assert engine.unrest() == []
