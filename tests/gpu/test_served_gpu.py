# SPDX-License-Identifier: Apache-2.0
"""``vllm serve`` with its defaults on a GPU: ``torch.compile``, graphs, asynchronous scheduling.

umbp must be installed. Row ``readme`` takes the whole GPU; the others can run side by side.
"""

import gc
import json
import re
from pathlib import Path

import pytest
import served
import torch
from families import STEP_3_5
from family_models import COMMON, FAMILIES
from random_model import make_model, write_config
from served import Row, table, umbp
from served_checks import (
    DISK,
    TRAINER_CHECKS,
    TRAINER_FLAGS,
    new_prompt,
    overlaps,
    prefix_hit,
    restarts_with_less_memory,
    restored,
    restores_a_chat,
    waits_for_slow_copies,
)
from served_models import YARN, checkpoint, quantized
from tiny_models import LLAMA_8B, LLAMA_WIDE

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

README = (Path(__file__).parents[2] / "README.md").read_text()
FLAGS = {
    "distributed-executor-backend": "mp",
    "gpu-memory-utilization": 0.04,
    "kv-cache-memory-bytes": 1 << 30,
    "kv-transfer-config": umbp(total_capacity_bytes="2GiB", **DISK),
    "max-model-len": 8192,
    "max-num-seqs": 16,
    "shutdown-timeout": 60,
    "skip-tokenizer-init": True,
}
ENVIRONMENT = {"VLLM_TRITON_FORCE_FIRST_CONFIG": "1"}  # Tuning takes minutes.
RANDOM = {"load-format": "random", "worker-extension-cls": "drafter_plugin.DrafterCalls"}
MTP = RANDOM | {"speculative-config": {"method": "mtp", "num_speculative_tokens": 3}}

QWEN3 = {"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3"}
QWEN3_8B = LLAMA_8B | {
    **QWEN3,
    "intermediate_size": 12288,
    "num_hidden_layers": 36,
    "vocab_size": 151936,
    "max_position_embeddings": 40960,
}
HEADS = {"num_attention_heads": 16, "num_key_value_heads": 8, "head_dim": 128}
EAGLE3 = HEADS | {
    "architectures": ["LlamaForCausalLMEagle3"],
    "model_type": "llama",
    "num_hidden_layers": 1,
}
STEP = HEADS | STEP_3_5 | {"sliding_window": 128}
DEEPSEEK = (
    FAMILIES["deepseek-v3"].config
    | YARN
    | {"first_k_dense_replace": 3, "num_nextn_predict_layers": 1}
)


def qwen3_8b(folder):
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast

    words = models.WordLevel({f"w{at}": at for at in range(QWEN3_8B["vocab_size"])}, "w0")
    make_model(folder, QWEN3_8B, device="cuda")
    gc.collect()
    torch.cuda.empty_cache()
    PreTrainedTokenizerFast(tokenizer_object=Tokenizer(words)).save_pretrained(folder)


def without_weights(config, drafter=None):
    def write(folder):
        write_config(folder, COMMON | config)
        if drafter is not None:
            write_config(folder.with_name("drafter"), COMMON | drafter)

    return write


def on_a_gpu(model, flags, *checks):
    return Row(model=model, flags=FLAGS | flags, environment=ENVIRONMENT, checks=checks)


def overlaps_8200_tokens(server):
    overlaps(server, 8200)


def overlaps_128000_tokens(server):
    overlaps(server, 128_000)


def restores_the_drafter(server):
    """No answer shows wrong KV of a drafter, because the model rejects wrong drafts."""
    tokens, drafts = new_prompt(), []
    prefix_hit(server, tokens)
    for answer in (server.answer, lambda tokens: restored(server, tokens)):
        server.workers("record_drafts")
        assert answer(tokens).cached
        drafts.append(server.workers("recorded_drafts")[0][:30])
    assert len(set(drafts[0])) > 5
    assert drafts[0] == drafts[1]


def fills_the_margin_below_a_window(server):
    """A restore ends one block after a shared prefix, and a shorter hit then uses its blocks."""
    document, replies = new_prompt(550), []
    long, stored, short = (document + new_prompt(count) for count in (300, 50, 5))
    for noise in (1, 2):
        assert server.reset("reset_external")
        server.answer(stored)
        server.forget(noise)
        server.answer(long, 1)
        assert server.answer(stored, 1).cached == 576
        replies.append(server.answer(short))
    assert replies[0] == replies[1]


CHECKS = (restores_a_chat, waits_for_slow_copies, restarts_with_less_memory)
ROWS = {
    "readme": Row(
        model=qwen3_8b,
        flags={"kv-transfer-config": json.loads(re.search("-config '(.*?)'", README, re.S)[1])},
        checks=(restores_a_chat, overlaps, overlaps_8200_tokens, waits_for_slow_copies),
    ),
    "long_prompt": on_a_gpu(
        # Its KV is larger than 4 GiB, so offsets need more than 32 bits.
        without_weights(
            QWEN3 | HEADS | {"num_hidden_layers": 10, "max_position_embeddings": 131072}
        ),
        {
            **RANDOM,
            "max-model-len": 131072,
            "kv-cache-memory-bytes": 6 << 30,
            "kv-transfer-config": umbp(total_capacity_bytes="8GiB"),
        },
        overlaps_128000_tokens,
    ),
    "qwen3_eagle3": on_a_gpu(
        without_weights(QWEN3 | HEADS | {"num_hidden_layers": 8}, EAGLE3),
        {
            **RANDOM,
            "speculative-config": {
                "method": "eagle3",
                "model": "$FOLDER/drafter",
                "num_speculative_tokens": 3,
            },
        },
        restores_the_drafter,
        *CHECKS,
    ),
    "step_windows_mtp": on_a_gpu(
        without_weights(STEP),
        MTP,
        fills_the_margin_below_a_window,
        restores_the_drafter,
        waits_for_slow_copies,
        restarts_with_less_memory,
    ),
    "step_chat": on_a_gpu(
        # By default, vLLM computes an answer's window blocks again in the next turn, and the tokens
        # differ (docs/models.md). With this flag it keeps them, so rounding cannot be the cause.
        without_weights(STEP),
        MTP | {"prefix-cache-retention-interval": 128},
        restores_a_chat,
    ),
    "deepseek_mla_mtp": on_a_gpu(without_weights(DEEPSEEK), MTP, restores_the_drafter, *CHECKS),
    "qwen35_state_mtp": on_a_gpu(
        without_weights(FAMILIES["qwen3.5"].config | {"mtp_num_hidden_layers": 1}),
        MTP | {"additional-config": {"gdn_prefill_backend": "triton"}, "prefix-match-unit": 16},
        restores_the_drafter,
        *CHECKS,
    ),
    "awq_auto_length": on_a_gpu(
        quantized(LLAMA_WIDE | QWEN3, "awq", layers=("down_proj",)),
        {"max-model-len": "auto", "kv-cache-memory-bytes": 6 << 20},
        *CHECKS,
    ),
    "gptq_fp8_kv": on_a_gpu(
        quantized(LLAMA_WIDE, "gptq", layers=("down_proj",)),
        {"max-model-len": 4096, "kv-cache-dtype": "fp8"},
        *CHECKS,
    ),
    "trainer_with_two_connectors": on_a_gpu(
        # If a load fails in the last step of a prompt, vLLM never ends the request.
        checkpoint(LLAMA_WIDE | QWEN3),
        TRAINER_FLAGS | {"max-model-len": 4096, "max-num-batched-tokens": 128},
        *TRAINER_CHECKS,
    ),
}

servers = served.servers


@table(ROWS)
def test_engine(servers, row, check):
    check(servers.of(row))
