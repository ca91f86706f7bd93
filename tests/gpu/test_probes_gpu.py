# SPDX-License-Identifier: Apache-2.0
"""Measures what a pool costs the GPU and the running requests. Run with ``-s`` to see the figures.

No time decides a verdict. The tests fail if they have not measured what they say, or on a wrong
token. ``make gpu`` copies each line that begins with "probe: " into its report.
"""

import itertools
import logging
import statistics
import sys
import threading
import time
from pathlib import Path

import attrs
import pytest
import torch
from engine import full_blocks, prompt
from gpu_engines import on_a_gpu
from overlapping import HEAD_START
from pool_server import PATIENCE_S, pool_server
from random_model import make_model
from tiny_models import LLAMA

from umbp.backends.host.buffer import open_sample

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

GIB = 1 << 30
SAMPLE_GIB, POOL_GIB, KV_GIB = 8, 24, 20
LONG_TOKENS = 131_073
MODEL = LLAMA | {
    "hidden_size": 1024,
    "intermediate_size": 4096,
    "num_hidden_layers": 30,
    "num_attention_heads": 8,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 128_256,
    "max_position_embeddings": 2 * LONG_TOKENS,
}
"""About the KV and the vocabulary of Llama-3.1-8B. Its blocks cross the pool's registrations."""
REQUESTS = 16
"""With eight, vLLM 0.36's sampler for ``top_p`` can still fit beside a load on an H200."""
ANSWER_TOKENS = 1024
CALM_STEPS, ROUNDS = 200, 3
SAMPLING = {"greedy": {}, "`top_p` and a seed": {"temperature": 1.0, "top_p": 0.9, "seed": 1}}
_seeds = itertools.count(1)


def say(text):
    sys.stdout.write(f"\nprobe: {text}\n")


def summary(times):
    median_ms, longest_ms = 1000 * statistics.median(times), 1000 * max(times)
    return f"{len(times)} steps, with a median of {median_ms:.1f} ms and at most {longest_ms:.1f}"


@pytest.mark.parametrize("in_file", [False, True], ids=["memory", "shared"])
def test_the_gpu_memory_that_a_pool_takes(in_file):
    def open_pool(size_bytes):
        return open_sample(size_bytes, in_file=in_file, device_type="cuda", device_index=0)

    open_pool(1 << 20)  # The driver's first call may allocate more.
    free_bytes, begun_s = torch.cuda.mem_get_info(0)[0], time.monotonic()
    pool = open_pool(SAMPLE_GIB * GIB)
    seconds, taken = time.monotonic() - begun_s, free_bytes - torch.cuda.mem_get_info(0)[0]
    assert torch.from_numpy(pool.numpy()[-1:]).is_pinned()
    say(
        f"A {'shared' if in_file else 'private'} pool of {SAMPLE_GIB} GiB opens in {seconds:.1f} "
        f"s, and takes {taken / SAMPLE_GIB / (1 << 20):.2f} MiB of GPU memory for each GiB."
    )


@pytest.fixture(scope="module")
def server():
    with pool_server() as server:
        yield server


@pytest.fixture(scope="module")
def engine(server, engines):
    options = server.options(POOL_GIB * GIB) | {"total_capacity_bytes": None}
    settings = on_a_gpu("shared", options=options)
    arguments = settings.arguments | {
        "model": str(engines.models / "probe"),
        "kv_cache_memory_bytes": KV_GIB * GIB,
        "num_gpu_blocks_override": None,
        "max_model_len": LONG_TOKENS + ANSWER_TOKENS,
        "max_num_batched_tokens": 8192,
        "max_num_seqs": 2 * REQUESTS,
    }
    try:
        process = engines.process()
        process.run(_write_model, arguments["model"])
        process.start(attrs.evolve(settings, arguments=arguments), engines.models)
        yield process
    finally:
        engines.close()


def _write_model(_engine, folder):
    make_model(Path(folder), MODEL, device="cuda")


class Decoding:
    """Keeps requests running in an engine's process, and times its steps."""

    def __init__(self, engine, sampling):
        self._engine, self._sampling, self._requests = engine, sampling, []
        self.steps(20)  # Kernels may be compiled in these.

    def step(self):
        """Returns the seconds of a step. Replaces the requests before they end."""
        engine = self._engine
        if not self._requests or engine.token_count(self._requests[0]) > ANSWER_TOKENS - 10:
            for request in self._requests:
                engine.abort(request)
            self._requests = [
                engine.submit(prompt(8, next(_seeds)), max_tokens=ANSWER_TOKENS, **self._sampling)
                for _ in range(REQUESTS)
            ]
        begun_s = time.perf_counter()
        engine.step()
        return time.perf_counter() - begun_s

    def steps(self, count):
        return [self.step() for _ in range(count)]

    def stop(self):
        self._engine.abort_all()
        self._engine.settle()


def _steps_beside_a_load(engine, tokens, sampling):
    """Returns the times of steps before the load, and of those while its request waits for it."""
    assert engine.reset_local()
    decoding, before = Decoding(engine, sampling), engine.counters()[HEAD_START]
    calm, beside = decoding.steps(CALM_STEPS), []
    request = engine.submit(tokens, max_tokens=1)
    while engine.state(request) != "WAITING_FOR_REMOTE_KVS":
        assert not engine.has_finished(request), "the request has not waited for a load"
        decoding.step()
    while engine.state(request) == "WAITING_FOR_REMOTE_KVS":
        beside.append(decoding.step())
    (answer,) = engine.finish(request)
    decoding.stop()
    assert answer.external_tokens == full_blocks(len(tokens))
    return calm, beside, engine.counters()[HEAD_START] > before


def _steps_of_a_rejoin(engine, server):
    """Returns the times of steps before the server is killed, and until the engine has the next."""
    is_back, logger = threading.Event(), logging.getLogger("umbp.backends.sharing.member")
    logger.setLevel(logging.INFO)
    logger.addFilter(lambda record: ("is back" in record.getMessage() and is_back.set()) or True)
    decoding = Decoding(engine, {})
    calm, meanwhile = decoding.steps(ANSWER_TOKENS + CALM_STEPS), []
    server.kill()
    while not is_back.is_set():
        assert sum(meanwhile) < PATIENCE_S, "the engine has not joined a new server"
        meanwhile.append(decoding.step())
    decoding.stop()
    return calm, meanwhile


def assert_restores(engine, tokens):
    """Twice, because an engine's first load does not overlap."""
    engine.answer(tokens, max_tokens=1)
    hit = engine.answer(tokens)
    assert len(set(hit.tokens)) > 5, "output does not vary, so it proves nothing"
    for _ in range(2):
        assert engine.reset_local()
        restored = engine.answer(tokens)
        assert restored.external_tokens == hit.local_tokens == full_blocks(len(tokens))
        assert restored.tokens == hit.tokens


def test_decoding_beside_a_long_load(engine):
    tokens = prompt(LONG_TOKENS, seed=0)
    assert_restores(engine, tokens)
    for name, sampling in SAMPLING.items():
        rounds = [engine.run(_steps_beside_a_load, tokens, sampling) for _ in range(ROUNDS)]
        calm, beside, overlaps = zip(*rounds, strict=True)
        calm, beside = [*itertools.chain(*calm)], [*itertools.chain(*beside)]
        say(
            f"{REQUESTS} requests ({name}) decode alone for {summary(calm)}. Beside {ROUNDS} loads "
            f"of {LONG_TOKENS - 1:,} tokens, of which {sum(overlaps)} overlap, they decode for "
            f"{sum(beside):.2f} s: {summary(beside)}."
        )


def test_steps_while_the_engine_joins_a_new_server(engine, server):
    calm, meanwhile = engine.run(_steps_of_a_rejoin, server)
    say(
        f"{REQUESTS} requests decode for {summary(calm)}. Then the server of a pool of {POOL_GIB} "
        f"GiB is killed, and the engine has a new pool after {sum(meanwhile):.1f} s: "
        f"{summary(meanwhile)}."
    )
    assert_restores(engine, prompt(LONG_TOKENS // 8, seed=0))
