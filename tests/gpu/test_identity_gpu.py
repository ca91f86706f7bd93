# SPDX-License-Identifier: Apache-2.0
"""The fingerprint of weights on a GPU, and restarts of an engine with a disk."""

import random
import sys
import time

import attrs
import pytest
import torch
from engine import full_blocks, prompt
from gpu_engines import on_a_gpu
from model_changes import change_tensor, log_start_line

from umbp.connector.identity.tensors import PIECE_BYTES, fingerprints

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.bfloat16, torch.float32])
def test_one_bit_counts_and_the_gpu_computes_what_a_cpu_does(dtype):
    raw = torch.randint(256, (4099, 4101 * dtype.itemsize), dtype=torch.uint8, device="cuda")

    def of(memory):
        weight = memory.view(dtype)
        views = {"whole": weight, "transposed": weight.t(), "padded": weight[:, 1:]}
        return fingerprints(views, host="none")

    before, numbers = of(raw), random.Random(1)
    assert before == of(raw.cpu())
    for _ in range(20):
        place = numbers.randrange(raw.shape[0]), numbers.randrange(4, raw.shape[1])
        bit = 1 << numbers.randrange(8)
        raw[place] ^= bit
        assert set(of(raw).values()).isdisjoint(before.values())
        raw[place] ^= bit
    assert of(raw) == before


def test_a_large_model_needs_little_scratch_memory():
    weight = torch.randn(16384, 32768, dtype=torch.bfloat16, device="cuda")
    model = {"whole": weight, "transposed": weight.t(), "padded": weight[:, :-128]}
    fingerprints(model)
    torch.cuda.reset_peak_memory_stats()
    before, begun_s = torch.cuda.memory_allocated(), time.perf_counter()
    fingerprints(model)
    rate = 3 * weight.nbytes / (time.perf_counter() - begun_s)
    scratch = torch.cuda.max_memory_allocated() - before
    sys.__stderr__.write(f"\nfingerprint: {rate / 1e9:.0f} GB/s, {scratch >> 20} MiB of scratch\n")
    assert scratch < 6 * PIECE_BYTES


def test_a_restart_restores_from_disk_unless_a_weight_has_changed(engines, tmp_path):
    disk = {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 30}

    def start(*, is_measured, **arguments):
        engines.end_started()
        settings = on_a_gpu("memory", is_measured=is_measured, options=disk)
        engine, begun_s = engines.process(), time.monotonic()
        engine.run(log_start_line)
        engine.start(attrs.evolve(settings, arguments=settings.arguments | arguments), tmp_path)
        line = next(line for line in engine.log().splitlines() if "fingerprint in" in line)
        sys.__stderr__.write(f"\nstarted in {time.monotonic() - begun_s:.0f} s: {line}\n")
        return engine

    tokens = prompt(641, seed=1510)
    engine = start(is_measured=False)
    engine.answer(tokens)
    hit = engine.answer(tokens)
    engine = start(is_measured=True, max_num_seqs=3, max_num_batched_tokens=256)
    restored = engine.answer(tokens)
    assert (restored.external_tokens, restored.tokens) == (full_blocks(641), hit.tokens)
    engine.run(change_tensor, tmp_path / "llama_wide", "model.layers.1.mlp.up_proj.weight")
    assert start(is_measured=False).answer(tokens).external_tokens == 0
    engines.end_started()
