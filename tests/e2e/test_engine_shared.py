# SPDX-License-Identifier: Apache-2.0
"""Engines that share a pool through backend ``shared`` answer as an engine without umbp does."""

import contextlib
import functools
import gc
import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import attrs
import engine_worker
import pytest
import test_changed_experts as experts
from disk_rig import used_bytes
from engine import BLOCK_TOKENS, EngineSettings, full_blocks, prompt
from engine_process import EngineError
from event_index import EventIndex, endpoints
from hybrids import HYBRIDS, cached_answer
from model_changes import log_start_line, reload_weights, scale_first_norm
from overlapping import HEAD_START, IN_STEP, prepare, skip_waits, with_overlap
from random_model import make_model
from served import running
from served_cpu import on_a_cpu
from served_models import checkpoint
from shared_rig import has_ended
from sharing_host import CAPACITY_BYTES, Host, footprint, shared, wait_for
from test_engine_stages import STAGES, UNEQUAL, warm_up
from tiny_models import LLAMA

from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.survey import survey
from umbp.cli.main import main

pytestmark = pytest.mark.slow

LENGTH = 205
COVERED = full_blocks(LENGTH)
BLOCKS = 7
"""How many blocks a prompt fills together with its answer."""
OBJECT_BYTES = 64 << 10
TWO_RANKS = EngineSettings(
    arguments={"tensor_parallel_size": 2, "distributed_executor_backend": "mp"},
    environment={"VLLM_CPU_OMP_THREADS_BIND": "nobind"},
)

_seeds = itertools.count(8300)


def new_prompt(token_count=LENGTH):
    return prompt(token_count, next(_seeds))


def ask(engine, tokens):
    """Returns the answer, and how many tokens umbp has restored for it."""
    assert engine.reset_local()
    answer = engine.answer(tokens)
    return answer.tokens, answer.external_tokens


def disk_in(folder):
    return {"disk_path": str(folder / "kv"), "disk_capacity_bytes": 1 << 28}


def tokens_from_disk(engine):
    return engine.scheduler.connector._reports._read()[0]["tokens_from_disk"]


def pool_stats(_worker):
    return engine_worker.worker_pool().stats()


def wait_for_hits(storing, restoring):
    """Uses new prompts, so that it stores none of the test's own."""

    def hits():
        tokens = new_prompt(BLOCK_TOKENS + 1)
        assert storing.reset_local()
        storing.answer(tokens, max_tokens=1)
        return restoring.answer(tokens, max_tokens=1).external_tokens

    wait_for(hits, "one engine restores what the other has stored")


def write_other_weights(_, folder):
    make_model(folder, LLAMA, seed=5)


@pytest.fixture(scope="module")
def right(engines):
    """Returns the answer of an engine without umbp."""
    alone = engines.start(EngineSettings(backend=None))

    @functools.cache
    def answer(tokens):
        found = alone.answer(tokens).tokens
        assert len(set(found)) > 3, "output does not vary, so it proves nothing"
        return found

    return lambda tokens: answer(tuple(tokens))


@pytest.fixture(scope="module")
def other_weights(engines, tmp_path_factory):
    """Settings of a model with the shapes of the usual one."""
    folder = tmp_path_factory.mktemp("other")
    with contextlib.closing(engines.process()) as process:
        process.run(write_other_weights, folder)
    return EngineSettings(arguments={"model": str(folder)})


@pytest.fixture
def host(engines):
    with Host(engines) as host:
        yield host


def answers_alone(host, settings, *prompts):
    with contextlib.closing(host.start(attrs.evolve(settings, backend=None))) as alone:
        return [alone.answer(tokens).tokens for tokens in prompts]


class TestAPair:
    """Two engines with no option but the capacity. The first has started the server."""

    @pytest.fixture(scope="class")
    @classmethod
    def host(cls, engines):
        with Host(engines) as host:
            yield host

    @pytest.fixture(scope="class")
    @classmethod
    def pair(cls, host):
        return [host.start(with_overlap(shared())) for _ in range(2)]

    @pytest.fixture(autouse=True)
    def at_rest(self, pair):
        yield
        assert [engine.unrest() for engine in pair] == [[], []]

    def test_each_restores_what_the_other_has_computed(self, host, pair, right):
        for first, second in itertools.permutations(pair):
            tokens = new_prompt()
            assert ask(first, tokens) == (right(tokens), 0)
            assert ask(second, tokens) == (right(tokens), COVERED)
            turn = [*tokens, *right(tokens), *new_prompt(70)]
            assert ask(second, turn) == (right(turn), BLOCKS * BLOCK_TOKENS)
        assert len(host.servers()) == 1

    def test_a_reset_of_one_reaches_the_other(self, pair, right):
        for first, second in itertools.permutations(pair):
            tokens = new_prompt()
            ask(first, tokens)
            assert ask(second, tokens) == (right(tokens), COVERED)
            assert first.reset_all()
            assert ask(second, tokens) == (right(tokens), 0)
            assert ask(first, tokens) == (right(tokens), COVERED)

    def test_a_stopped_server_costs_no_answer_and_keeps_its_kv(self, host, pair, right):
        tokens, (server,) = new_prompt(), host.servers()
        ask(pair[0], tokens)
        assert all(engine.reset_local() for engine in pair)
        os.kill(server, signal.SIGSTOP)
        try:
            for engine in pair:
                asked = tokens, new_prompt()
                answers = engine.finish(*map(engine.submit, asked))
                assert [one.tokens for one in answers] == list(map(right, asked))
                assert [one.external_tokens for one in answers] == [0, 0]
            wait_for(lambda: "does not answer" in pair[1].log(), "the engine warns")
        finally:
            os.kill(server, signal.SIGCONT)
        wait_for_hits(*pair)
        assert [ask(engine, tokens) for engine in pair] == [(right(tokens), COVERED)] * 2
        assert host.servers() == [server]

    @pytest.mark.parametrize("kind", [IN_STEP, HEAD_START])
    def test_a_load_of_the_other_s_kv_overlaps(self, pair, right, kind):
        first, second = pair
        prepare(second, kind)
        tokens = new_prompt(530)
        ask(first, tokens)
        before = second.counters()[kind]
        assert ask(second, tokens) == (right(tokens), full_blocks(530))
        assert second.counters()[kind] == before + 1
        second.workers(skip_waits, True)
        try:
            assert ask(second, tokens)[0] != right(tokens), "the layers have not waited for it"
        finally:
            second.workers(skip_waits, False)
            assert second.reset_all()


@pytest.mark.xslow
def test_kv_outlives_a_killed_engine_and_the_server_ends_after_the_last(host, right):
    first, second = host.start(shared()), host.start(shared())
    tokens, unfinished, (server,) = new_prompt(), new_prompt(600), host.servers()
    ask(first, tokens)
    first.submit(unfinished)
    first.step(5)
    first.kill()
    assert ask(second, tokens) == (right(tokens), COVERED)
    assert ask(second, unfinished)[0] == right(unfinished)
    wait_for(lambda: ask(second, unfinished)[1] == full_blocks(600), "its blocks are stored again")
    assert ask(second, unfinished)[0] == right(unfinished)
    assert host.servers() == [server]
    second.close()
    wait_for(lambda: has_ended(server), "the server ends")
    assert list(host.folder.glob("*/shared-*")) == []


@pytest.mark.xslow
def test_the_server_ends_when_its_last_engine_is_killed(host):
    engine = host.start(shared())
    (server,) = host.servers()
    engine.kill()
    wait_for(lambda: has_ended(server), "the server ends")


@pytest.mark.xslow
@pytest.mark.parametrize("name", ["qwen_small", "gemma"])
def test_the_state_and_the_windows_of_a_hybrid_are_shared(host, name):
    settings = EngineSettings(model=name, arguments=HYBRIDS[name].arguments)
    tokens = new_prompt(769)
    # In bfloat16, only a hit leaves the same tokens to compute, and so rounds in the same way.
    with contextlib.closing(host.start(attrs.evolve(settings, backend=None))) as alone:
        hit = cached_answer(alone, tokens)
    first, second = host.start(shared(settings)), host.start(shared(settings))
    assert ask(first, tokens)[1] == 0
    assert ask(second, tokens) == (hit.tokens, 768)
    assert hit.local_tokens == 768


@pytest.mark.xslow
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(TWO_RANKS, id="two ranks"),
        pytest.param(attrs.evolve(TWO_RANKS, model="one_head"), id="two ranks with equal KV"),
        pytest.param(EngineSettings(arguments=STAGES, environment=UNEQUAL), id="two stages"),
    ],
)
def test_engines_of_several_workers_share_before_and_after_a_crash(host, settings):
    prompts = new_prompt(), new_prompt()
    rights = answers_alone(host, EngineSettings(model=settings.model), *prompts)
    first, second = pair = [host.start(shared(settings)) for _ in range(2)]
    for engine in pair if settings.arguments is STAGES else ():
        engine.workers(warm_up)
    for tokens, answer in zip(prompts, rights, strict=True):
        wait_for_hits(first, second)
        assert ask(first, tokens) == (answer, 0)
        assert ask(second, tokens) == (answer, COVERED)
        (server,) = host.servers()
        os.kill(server, signal.SIGKILL)
        wait_for(lambda server=server: has_ended(server), "the server is dead")
        assert ask(second, tokens) == (answer, 0)
    assert [engine.unrest() for engine in pair] == [[], []]


@pytest.mark.xslow
def test_each_model_gets_a_pool_and_keeps_it_through_the_resets_of_others(host, other_weights):
    tokens, models = (
        new_prompt(),
        [EngineSettings(), other_weights, EngineSettings(model="one_head")],
    )
    rights = [answers_alone(host, settings, tokens)[0] for settings in models]
    assert len(set(rights)) == 3
    engines = [host.start(shared(settings)) for settings in models]
    assert len(host.servers()) == 3
    assert [ask(engine, tokens) for engine in engines] == [(one, 0) for one in rights]
    for resetting in engines:
        assert resetting.reset_all()
        restored = [0 if engine is resetting else COVERED for engine in engines]
        assert [ask(one, tokens) for one in engines] == list(zip(rights, restored, strict=True))


@pytest.mark.xslow
@pytest.mark.parametrize("way", ["reload", "direct write"])
def test_new_weights_in_one_engine_give_no_engine_a_wrong_token(host, right, other_weights, way):
    def change(engine):
        if way == "reload":
            engine.workers(reload_weights, other_weights.arguments["model"])
        else:
            engine.workers(scale_first_norm, 0)
        assert engine.reset_local()

    # vLLM 0.36 would reload weights directly, which it cannot do for a CPU's linear layers.
    settings = EngineSettings(environment={"VLLM_RELOAD_MODE": "layerwise"})
    prompts = before, by_changed, by_other = [new_prompt() for _ in range(3)]
    with contextlib.closing(host.start(attrs.evolve(settings, backend=None))) as alone:
        change(alone)
        new = [alone.answer(tokens).tokens for tokens in prompts]
    old = list(map(right, prompts))
    assert all(one != other for one, other in zip(old, new, strict=True))
    changed, other = host.start(shared(settings)), host.start(shared(settings))
    ask(changed, before)
    assert ask(other, before) == (old[0], COVERED)
    change(changed)
    ask(changed, by_changed)
    ask(other, by_other)
    for _ in range(2):
        assert [ask(other, tokens)[0] for tokens in prompts] == old
        assert [ask(changed, tokens)[0] for tokens in prompts] == new
    assert ask(other, by_other) == (old[2], COVERED)


@pytest.mark.xslow
def test_a_running_server_refuses_what_it_cannot_hold_and_outlives_its_engines(
    host, right, other_weights
):
    def join(settings=None):
        return host.start(shared(settings, address=host.address, capacity_bytes=None))

    tokens, server = new_prompt(), host.serve()
    with contextlib.closing(join()) as engine:
        assert ask(engine, tokens) == (right(tokens), 0)
    cure = "give it a server of its own with another address"
    with pytest.raises(
        EngineError, match=f"have 65,536 bytes, and this engine's have 32,768; {cure}"
    ):
        join(EngineSettings(model="one_head"))
    refused = host.process()
    with pytest.raises(EngineError):
        refused.start(shared(TWO_RANKS, address=host.address, capacity_bytes=None), host.folder)
    assert f"this engine has 2; {cure}" in refused.log()
    (answer,) = answers_alone(host, other_weights, tokens)
    with contextlib.closing(join(other_weights)) as engine:
        assert [ask(engine, tokens), ask(engine, tokens)] == [(answer, 0), (answer, COVERED)]
        assert engine.reset_all()
    assert ask(join(), tokens) == (right(tokens), COVERED)
    assert host.servers() == [server.pid]


@pytest.mark.xslow
@pytest.mark.parametrize("settings", [EngineSettings(), TWO_RANKS], ids=["one rank", "two ranks"])
def test_backend_memory_and_this_one_use_each_other_s_disk(host, right, tmp_path, settings):
    private = attrs.evolve(settings, options=disk_in(tmp_path))
    stored = []
    for chosen in (private, shared(private), private):
        with contextlib.closing(host.start(chosen)) as engine:
            assert [ask(engine, one) for one in stored] == [(right(one), COVERED) for one in stored]
            assert engine.run(tokens_from_disk) == COVERED * len(stored)
            stored.append(new_prompt())
            assert ask(engine, stored[-1]) == (right(stored[-1]), 0)
        wait_for(lambda: not host.servers(), "the server ends")


@pytest.mark.xslow
@pytest.mark.parametrize("settings", [EngineSettings(), TWO_RANKS], ids=["one rank", "two ranks"])
def test_an_engine_names_its_second_pool_and_the_disk_that_the_first_holds(
    engines, host, tmp_path, settings, capsys
):
    reports = {"report_dir": str(tmp_path / "reports"), "explain_lookups": 10}
    first = host.start(shared(settings, **disk_in(tmp_path)))
    ask(first, tokens := new_prompt())
    wait_for(lambda: survey(open_folder(tmp_path / "kv")), "the disk has the prompt")
    (second := host.process()).run(log_start_line)
    second.start(
        shared(settings, key_namespace="b", **disk_in(tmp_path), **reports), engines.models
    )
    assert ask(second, tokens)[1] == 0
    second.close()
    assert "second pool" not in first.log()
    assert 'differs in key_namespace ("b" here, "" there)' in second.log()
    assert "another engine holds the disk" in second.log()
    assert "can use" not in second.log()
    assert main(["explain", str(tmp_path / "reports")]) == 1
    assert "disk_unavailable (1 lookup" in capsys.readouterr().out


def run_reset(host, *target):
    command = [sys.executable, "-m", "umbp", "reset", *map(str, target)]
    environment = os.environ | {"TMPDIR": str(host.folder)}
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


@pytest.mark.xslow
def test_the_reset_command_under_load_gives_no_wrong_token_and_outlasts_a_crash(
    host, right, tmp_path
):
    settings = shared(**disk_in(tmp_path), disk_restore="always")
    pair = [host.start(settings) for _ in range(2)]
    busy = [new_prompt() for _ in range(6)]
    rights = list(map(right, busy))

    def cached(engine, tokens):
        answer = engine.answer(tokens)
        assert answer.tokens == right(tokens)
        return answer.local_tokens + answer.external_tokens

    def work(engine, command):
        """Keeps requests, loads and stores under way until the command has ended."""
        rounds = 0
        while rounds < 2 or command.poll() is None:
            assert engine.reset_local()
            ids = [engine.submit(tokens) for tokens in busy]
            assert [one.tokens for one in engine.finish(*ids)] == rights
            rounds += 1
        engine.settle()

    def on_disk():
        return sum(one.object_count for one in survey(open_folder(tmp_path / "kv")))

    for target in ((), (tmp_path / "kv",), ()):
        tokens, count = new_prompt(), on_disk()
        assert [cached(engine, tokens) for engine in pair] == [0, COVERED]
        wait_for(lambda count=count: on_disk() >= count + BLOCKS, "the disk has the prompt")
        with run_reset(host, *target) as command, ThreadPoolExecutor(2) as threads:
            list(threads.map(work, pair, [command] * 2))
            said = command.stdout.read()
        assert command.returncode == 0, said
        assert all(f"{engine.process_id} (" in said for engine in pair)
        assert cached(pair[len(target)], tokens) == 0
        assert cached(pair[1 - len(target)], tokens) == COVERED

    # Idle engines lose the KV on their GPU, too.
    assert [cached(engine, tokens) for engine in pair] == [COVERED, COVERED]
    with run_reset(host) as command:
        assert command.wait() == 0
    assert cached(pair[0], tokens) == 0

    # The host crashes right after a reset, before any engine could free the KV.
    before = [tokens, new_prompt()]
    cached(pair[1], before[1])
    wait_for(lambda: on_disk() == 2 * BLOCKS, "the disk has both prompts")
    (server,) = host.servers()
    os.kill(server, signal.SIGSTOP)
    for engine in pair:
        engine.kill()
    with run_reset(host) as command:
        assert command.wait() == 0
    os.kill(server, signal.SIGKILL)
    wait_for(lambda: has_ended(server), "the server is dead")
    shutil.rmtree(host.folder / f"umbp-{os.getuid()}")
    assert used_bytes(tmp_path / "kv") > 2 * BLOCKS * OBJECT_BYTES
    with contextlib.closing(host.start(settings)) as engine:
        assert [cached(engine, one) for one in before] == [0, 0]
    wait_for(lambda: not host.servers(), "the server ends")
    assert ask(host.start(settings), tokens) == (right(tokens), COVERED)


def held(_worker, hashes, epoch):
    from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

    keys = engine_worker._connector()._identity.keyspace.keys(
        hashes, epoch=epoch, group_index=0, rank=0
    )
    found = itertools.compress(hashes, engine_worker.worker_pool().contains(keys))
    return set(map(maybe_convert_block_hash, found))


def held_and_told(engine):
    """Returns what the pool has of this engine's prompts, and how many blocks its events name."""
    engine.answer([5] * 8, max_tokens=1)  # Events leave with a step.
    connector = engine.scheduler.connector
    hashes = [one for of_prompt in engine._hashes.values() for one in of_prompt]
    (found,) = engine.workers(held, hashes, connector.scheduler_side.core.epoch)
    return found, connector._kv_events.stored_count, connector._kv_events.removed_count


@pytest.mark.xslow
def test_kv_events_withdraw_what_another_engine_evicts_or_resets(host):
    def known_count():
        """Waits until the subscriber knows exactly what the pool has of this engine's prompts."""

        def agrees():
            found, stored, removed = first.run(held_and_told)
            return index.follow(stored, removed) == found

        wait_for(agrees, "the subscriber knows what the pool holds")
        return len(index.blocks["CPU"])

    config, room = endpoints(host.folder), {"capacity_bytes": 20 * OBJECT_BYTES}
    index = host.enter_context(contextlib.closing(EventIndex(config)))
    first = host.start(shared(EngineSettings(arguments={"kv_events_config": config}), **room))
    second = host.start(shared(**room))
    first.answer(new_prompt(), max_tokens=1)
    assert known_count() == 6
    for _ in range(3):
        second.answer(last := new_prompt(), max_tokens=1)
    assert known_count() == 2
    assert first.answer(last, max_tokens=1).external_tokens == COVERED
    assert known_count() == 8
    assert second.reset_all()
    first.answer(new_prompt(), max_tokens=1)
    assert known_count() == 6


@pytest.mark.xslow
def test_the_replicas_of_vllm_serve_share_and_count_one_pool_until_ctrl_c(host, right, tmp_path):
    connector = shared(**disk_in(tmp_path)).transfer_config()
    flags = {"data-parallel-size": 2, "api-server-count": 1, "kv-transfer-config": connector}
    row = on_a_cpu(checkpoint(LLAMA), flags)
    row = attrs.evolve(row, environment=row.environment | {"TMPDIR": str(host.folder)})
    gauges = {
        "pool_capacity_bytes": CAPACITY_BYTES,
        "pool_objects": 2 * BLOCKS,
        "pool_used_bytes": 2 * BLOCKS * OBJECT_BYTES,
        "disk_objects": 2 * BLOCKS,
        # On a busy host, the other engine may take over the report during one prompt's writes.
        "disk_written_bytes_total": pytest.approx(2 * BLOCKS * OBJECT_BYTES, rel=0.5),
        "disk_state": 1,
    }
    with running(row, tmp_path) as vllm:

        def shown():
            return {name: vllm.metric(f"vllm:umbp_{name}") for name in gauges}

        (server,) = host.servers()
        for first, other in itertools.permutations((0, 1)):
            tokens, vllm.replica = new_prompt(), first
            cold = vllm.answer(tokens)
            wait_for(lambda: not vllm.metric("vllm:kv_cache_usage_perc"), "the stores end")
            vllm.replica = other
            restored = vllm.answer(tokens)
            assert (cold.cached, restored.cached) == (0, COVERED)
            assert tuple(cold.tokens) == tuple(restored.tokens) == right(tokens)
        with contextlib.suppress(AssertionError):
            wait_for(lambda: shown() == gauges, "the gauges are new")
        assert shown() == gauges
        os.killpg(vllm._process.pid, signal.SIGINT)
        wait_for(lambda: vllm._process.poll() is not None, "vLLM ends")
        wait_for(lambda: has_ended(server), "the server ends")
    assert list(host.folder.glob("*/shared-*")) == []


@pytest.mark.xslow
def test_the_replicas_of_a_mixture_of_experts_share_one_pool(host, tmp_path):
    def life(transfer, objects):
        with contextlib.closing(host.process()) as process:
            return process.run(experts.serve, tmp_path, transfer, "tell_rank", objects)

    (tokens, _), _ = life(None, 0)
    assert life(shared().transfer_config(), 6) == [(tokens, 0), (tokens, COVERED)]


def collect_only_on_demand(_):
    """A cycle would keep a pool for good if vLLM had frozen it, and else for an unknown time."""
    gc.collect()
    gc.disable()


@pytest.mark.parametrize(
    ("starter", "restarts"),
    [
        ("an engine", 2),
        *(pytest.param(one, 10, marks=pytest.mark.xslow) for one in ("an engine", "an operator")),
    ],
)
def test_a_killed_server_costs_no_answer_no_kv_on_disk_and_no_memory(
    host, right, tmp_path, starter, restarts
):
    def start_server():
        if starter == "an operator":
            host.serve(*(f"--{name.replace('_', '-')}={value}" for name, value in disk.items()))

    def footprints():
        """Waits until each engine has only the pool of the present server."""
        (server,) = host.servers()
        (pool,) = footprint(server)["pools"]
        wait_for(
            lambda: all(footprint(one.process_id)["pools"] == {pool} for one in pair),
            "the engines free the old pool",
        )
        for engine in pair:
            engine.run(collect_only_on_demand)
        return [footprint(one.process_id) | {"pools": 1} for one in pair]

    def work():
        """Uses every kind of transfer, and so starts all threads."""
        for first, second in itertools.permutations(pair):
            wait_for_hits(first, second)
            ask(first, busy[0])
            before = second.counters()[HEAD_START]
            assert ask(second, busy[0]) == (right(busy[0]), COVERED)
            assert second.counters()[HEAD_START] == before + 1

    disk = disk_in(tmp_path)
    options = disk if starter == "an engine" else {"address": host.address, "capacity_bytes": None}
    start_server()
    pair = [host.start(with_overlap(shared(**options))) for _ in range(2)]
    saved, busy = [new_prompt() for _ in range(restarts)], [new_prompt(), new_prompt()]
    for tokens in saved:
        ask(pair[0], tokens)
    wait_for(
        lambda: pair[0].workers(pool_stats)[0].disk.get("disk_objects") == BLOCKS * restarts,
        "the disk has all prompts",
    )
    for engine in pair:
        prepare(engine, HEAD_START)
    work()
    first, waits_s = footprints(), []
    for number, tokens in enumerate(saved):
        (server,), busy[1] = host.servers(), new_prompt()
        assert all(engine.reset_local() for engine in pair)
        requests = [list(map(engine.submit, busy)) for engine in pair]
        for engine in pair:
            engine.step(number % 5)  # So it dies before and between lookups, loads and stores.
        os.kill(server, signal.SIGKILL)
        killed_s = time.monotonic()
        for engine, ids in zip(pair, requests, strict=True):
            assert [one.tokens for one in engine.finish(*ids)] == list(map(right, busy))
            engine.settle()
        wait_for(lambda server=server: has_ended(server), "the server is dead")
        start_server()
        wait_for_hits(*pair)
        engine = pair[number % 2]
        before = engine.run(tokens_from_disk)
        assert ask(engine, tokens) == (right(tokens), COVERED)
        assert engine.run(tokens_from_disk) == before + COVERED
        waits_s.append(time.monotonic() - killed_s)
        work()
        last = footprints()
    sys.stdout.write(
        f"from the kill to a hit on disk: {min(waits_s):.1f} to {max(waits_s):.1f} s\n"
        f"before: {first}\nafter {restarts} restarts: {last}\n"
    )
    assert [engine.unrest() for engine in pair] == [[], []]
    for before, after in zip(first, last, strict=True):
        # Threads and files come and go with the work, but a leak adds one for each restart.
        assert after["threads"] < before["threads"] + 8
        assert after["files"] < before["files"] + 5
        assert after["mappings"] == before["mappings"]
        assert after["shared_kib"] <= before["shared_kib"] + 4096
        assert after["private_kib"] <= before["private_kib"] + 16384
