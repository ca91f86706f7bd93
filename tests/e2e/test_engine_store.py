# SPDX-License-Identifier: Apache-2.0
"""An engine restores what an engine on another host has left in a store, with an equal answer."""

import itertools

import attrs
import pytest
from engine import EngineSettings, prompt
from hybrids import GEMMA, QWEN
from model_changes import write_adapter
from sharing_host import wait_for
from store_hosts import StoreHosts, probe

pytestmark = pytest.mark.slow

MODELS = {
    "dense": EngineSettings(arguments={"max_num_batched_tokens": 512}),
    "hybrid": EngineSettings(model=QWEN.name, arguments=QWEN.arguments),
    "windows": EngineSettings(model=GEMMA.name, arguments=GEMMA.arguments),
    "two ranks": EngineSettings(
        arguments={"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
        | {"max_num_batched_tokens": 512},
        environment={"VLLM_CPU_OMP_THREADS_BIND": "nobind"},
    ),
}
LENGTH = 417
BACKENDS = ["memory", "shared"]
S3 = pytest.param("s3", marks=pytest.mark.privileged)

_seeds = itertools.count(14900)


@pytest.fixture
def site(engines, tmp_path, storage):
    """The store is still down."""
    has_s3, is_apart = storage == "s3", storage == "folder between namespaces"
    with StoreHosts(engines, tmp_path, has_s3=has_s3, is_apart=is_apart) as site:
        yield site


class Stored:
    """A prompt that an engine has computed, and its answer after a hit on the GPU."""

    def __init__(self, engine, tokens=None, **sampling):
        self.tokens = tokens or prompt(LENGTH, next(_seeds))
        self._engine, self._sampling = engine, sampling | {"max_tokens": 8}
        cold, self.warm = (engine.answer(self.tokens, **self._sampling) for _ in range(2))
        assert (cold.local_tokens, cold.external_tokens) == (0, 0)
        assert self.warm.local_tokens >= 384
        assert len(set(self.warm.tokens)) > 2, "output does not vary, so it proves nothing"

    def restore_in(self, engine, **sampling):
        """Waits until the engine restores as much as that hit had, and compares the answers."""
        answers, hit = [], self.warm.local_tokens

        def is_whole():
            # On a busy machine, a store may be too slow for a while, and then gets no writes.
            if answers and "stops using it" in self._engine.log():
                self._engine.answer(self.tokens, **self._sampling)
            answers.append(probe(engine, self.tokens, **self._sampling | sampling))
            return answers[-1].external_tokens >= hit

        wait_for(is_whole, "the engine restores the KV")
        assert answers[-1] == attrs.evolve(self.warm, local_tokens=0, external_tokens=hit)


def misses(engine, tokens, **sampling):
    return probe(engine, tokens, max_tokens=1, **sampling).external_tokens == 0


def wait_until_shared(writer, reader):
    """Uses new prompts, because an engine shares none from before it has joined the others."""
    prompts = []

    def passes_kv():
        prompts.append(prompt(33, next(_seeds)))
        writer.answer(prompts[-1], max_tokens=1)
        return not all(misses(reader, one) for one in prompts[::-4][:8])

    wait_for(passes_kv, "the hosts share KV")


def check_late_store(site, first, second):
    for engine in (first, second):
        Stored(engine).restore_in(engine)
    site.bring_up()
    for writer, reader in ((first, second), (second, first)):
        wait_until_shared(writer, reader)
        Stored(writer).restore_in(reader)


def check_resets(site, first, second):
    """Each kind of reset ends the KV of both hosts, and they share again afterwards."""

    def command():
        done = site.umbp("reset", site.url)
        assert done.returncode == 0, done.stderr

    def program():
        assert first.reset_all()

    for reset in (program, command):
        # For the second host, one prompt is only in the store, and the other in all its caches.
        unread, read = Stored(first).tokens, Stored(first)
        read.restore_in(second)
        reset()
        answer = second.answer(read.tokens, max_tokens=1)
        assert (answer.local_tokens, answer.external_tokens) == (0, 0), reset.__name__
        assert (misses(second, unread), misses(first, unread)) == (True, True), reset.__name__
    Stored(first).restore_in(second)


@pytest.mark.parametrize("storage", [S3])
def test_engines_with_either_backend_start_without_s3_and_then_share_kv_and_resets(site):
    """CI runs only this case."""
    first, second = (site.start(at, MODELS["dense"], one) for at, one in enumerate(BACKENDS))
    check_late_store(site, first, second)
    check_resets(site, first, second)


@pytest.mark.xslow
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("storage", ["folder", S3])
def test_a_new_engine_restores_the_kv_of_another_host(site, backend, model):
    site.bring_up()
    first = site.start(0, MODELS[model], backend)
    before = Stored(first)
    second = site.start(1, MODELS[model], backend)
    before.restore_in(second)
    Stored(first).restore_in(second)
    Stored(second).restore_in(first)
    assert first.unrest() == second.unrest() == []


@pytest.mark.xslow
@pytest.mark.privileged
@pytest.mark.parametrize("storage", ["folder between namespaces"])
def test_hosts_that_cannot_reach_each_other_share_a_folder(site):
    site.bring_up()
    with site.network.parted(*site.network.hosts):
        first, second = (site.start(at, MODELS["dense"]) for at in range(2))
        Stored(first).restore_in(second)


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("storage", "backend"), [("folder", "shared"), pytest.param("s3", "memory", marks=S3.marks)]
)
def test_kv_reaches_only_the_requests_with_its_adapter_and_its_salt(site, backend, tmp_path):
    from vllm.lora.request import LoRARequest

    site.bring_up()
    settings = EngineSettings(arguments={"enable_lora": True, "dtype": "bfloat16"})
    first, second = (site.start(at, settings, backend) for at in range(2))
    for name, seed in (("first", 1), ("copy", 1), ("other", 2)):
        first.run(write_adapter, tmp_path / name, seed)
    own, copy, other = (
        LoRARequest("support", number, str(tmp_path / name))
        for number, name in enumerate(("first", "copy", "other"), 1)
    )
    with_adapter = Stored(first, tokens := prompt(LENGTH, 0), adapter=own)
    with_salt = Stored(first, tokens, salt="tenant")
    assert with_adapter.warm.tokens != with_salt.warm.tokens
    with_adapter.restore_in(second, adapter=copy)
    with_salt.restore_in(second)
    for sampling in (
        {},
        {"adapter": other},
        {"salt": "other"},
        {"adapter": copy, "salt": "tenant"},
    ):
        assert misses(second, tokens, **sampling), sampling


@pytest.mark.xslow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("storage", ["folder"])
def test_engines_start_without_their_volume_and_then_share_kv_and_resets(site, backend):
    first, second = (site.start(at, MODELS["dense"], backend) for at in range(2))
    check_late_store(site, first, second)
    check_resets(site, first, second)
