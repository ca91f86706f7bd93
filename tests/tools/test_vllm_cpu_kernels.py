# SPDX-License-Identifier: Apache-2.0
"""The kernels that an older CPU build of vLLM lacks compute what vLLM's runner expects."""

import sys
from pathlib import Path

import pytest
import torch
from torch import tensor

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))

from vllm_cpu_kernels import checkpoints, kernels

pytestmark = pytest.mark.slow

# Two rows: request 2 with three tokens, then request 0 with one.
ROWS = tensor([2, 0])
STARTS = tensor([0, 3, 4])


def test_a_kernel_becomes_an_operator_of_vllm() -> None:
    kernels.add_missing()
    kernels.add_missing()  # what is there stays
    position, lengths = torch.zeros(4, dtype=torch.int64), torch.full((3,), 9)
    torch.ops._C.prepare_pos_seq_lens_cpu(ROWS, STARTS, tensor([7, 0, 1]), position, lengths)
    assert position.tolist() == [1, 2, 3, 7]
    assert lengths.tolist() == [4, 8, 0]


def test_block_tables_are_gathered_by_row() -> None:
    tables, gathered = torch.arange(9).view(3, 3), torch.zeros(2, 3, dtype=torch.int64)
    kernels.gather_block_table_cpu(tables, gathered, ROWS, tensor([1, 0, 2]), 2)
    assert gathered.tolist() == [[6, 7, 0], [0, 0, 0]]


def test_a_slot_is_a_place_in_a_block() -> None:
    tables, slots = tensor([[5, 6], [0, 0], [3, 4]]), torch.zeros(6, dtype=torch.int64)
    positions = tensor([3, 4, 5, 0])
    kernels.compute_slot_mapping_cpu(tables, slots, ROWS, STARTS, positions, 4, True, -1)
    assert slots.tolist() == [15, 16, 17, 20, -1, -1]
    kernels.compute_slot_mapping_cpu(tables, slots, tensor([-1, 0]), STARTS, positions, 4, True, -1)
    assert slots.tolist() == [-1, -1, -1, 20, -1, -1]
    kernels.compute_slot_mapping_cpu(tables, slots, ROWS, STARTS, positions, 4, False, -1)
    assert slots.tolist() == [-1] * 6


def test_prompts_are_read_and_generated_tokens_are_not() -> None:
    tokens = torch.arange(30).view(3, 10)
    inputs, following = torch.zeros(4, dtype=torch.int64), torch.full((2, 3), 9)
    # Request 2 has a prompt of six tokens and computes 2 to 4; request 0 is past its prompt.
    lengths, computed = tensor([5, 0, 6]), tensor([5, 0, 2])
    kernels.prepare_prefill_inputs_cpu(inputs, following, ROWS, STARTS, tokens, lengths, computed)
    assert inputs.tolist() == [22, 23, 24, 0]
    assert following.tolist() == [[9, 9, 25], [9, 9, 0]]


def test_a_generated_token_is_the_next_input() -> None:
    inputs, last = tensor([1, 2, 3, 4]), tensor([[70], [71], [72]])
    drafts, logits = torch.zeros(3, 0, dtype=torch.int64), tensor([0, 1, 2])
    indices = kernels.combine_sampled_and_draft_tokens_cpu(
        inputs, ROWS, last, STARTS, tensor([3, 6]), tensor([5, 0, 4]), drafts, logits, 2, 1
    )
    assert indices.tolist() == [2, 3], "each row's last token has logits"
    assert inputs.tolist() == [1, 2, 3, 70], "request 2 is still in its prompt"


def test_drafts_follow_the_generated_token() -> None:
    inputs, drafts = torch.zeros(3, dtype=torch.int64), tensor([[8, 9]])
    indices = kernels.combine_sampled_and_draft_tokens_cpu(
        inputs, tensor([0]), tensor([7]), tensor([0, 3]), tensor([8]), tensor([5]), drafts,
        tensor([0, 3]), 3, 1,
    )  # fmt: skip
    assert indices.tolist() == [0, 1, 2]
    assert inputs.tolist() == [7, 8, 9]


def test_sampled_tokens_are_added_to_their_requests() -> None:
    computed, last, lengths = tensor([5, 0, 2]), tensor([0, 0, 0]), tensor([5, 0, 6])
    counts, tokens = torch.zeros(3, 9, dtype=torch.int32), torch.zeros(3, 10, dtype=torch.int64)
    sampled = tensor([[4, 4], [8, 0]])
    kernels.post_update_cpu(
        ROWS, computed, last, counts, sampled, tensor([2, 0]), tensor([1, 0]), STARTS, tokens,
        lengths,
    )  # fmt: skip
    assert computed.tolist() == [6, 0, 4]
    assert last.tolist() == [0, 0, 4]
    assert lengths.tolist() == [5, 0, 8]
    assert tokens[2].tolist() == [0] * 6 + [4, 4, 0, 0]
    assert counts.nonzero().tolist() == [[2, 4]]
    assert counts[2, 4] == 2


def test_the_log_probability_of_the_next_token_is_asked_for() -> None:
    tokens = torch.arange(30).view(3, 10)
    found = kernels.get_prompt_logprobs_token_ids_cpu(4, STARTS, ROWS, tensor([5, 0, 2]), tokens)
    assert found.tolist() == [23, 24, 25, 6]


def test_without_temperature_the_likeliest_token_is_taken() -> None:
    logits = tensor([[0.0, 1.0, 0.5]]).repeat(200, 1)
    rows, temperature = tensor([0, 1]).repeat(100), tensor([0.0, 1.0])
    tokens = kernels.gumbel_sample_cpu(logits, rows, temperature, rows, rows, True, False, False)
    assert set(tokens[::2].tolist()) == {1}
    assert set(tokens[1::2].tolist()) == {0, 1, 2}


def test_logits_are_biased_and_masked() -> None:
    logits = torch.zeros(4, 4)
    kernels.apply_logit_bias_cpu(
        logits,
        tensor([0, 1, 2, 3]),
        tensor([3, 3, 3, 8]),
        num_allowed_token_ids=tensor([2, 0, 0, 0]),
        allowed_token_ids=tensor([[1, 3]]).repeat(4, 1),
        num_logit_bias=tensor([0, 1, 0, 0]),
        logit_bias_token_ids=tensor([[2]]).repeat(4, 1),
        logit_bias=tensor([[0.5]]).repeat(4, 1),
        min_lens=tensor([0, 0, 5, 5]),
        num_stop_token_ids=tensor([0, 0, 1, 1]),
        restore_when_all_masked=tensor([0, 0, 0, 0]),
        stop_token_ids=tensor([[0]]).repeat(4, 1),
        check_all_masked_rows=False,
    )
    gone = -float("inf")
    assert logits.tolist() == [[gone, 0, gone, 0], [0, 0, 0.5, 0], [gone, 0, 0, 0], [0, 0, 0, 0]]


def test_top_k_and_top_p_leave_the_best_tokens() -> None:
    logits = tensor([[0.1, 0.5, 0.15, 0.25]] * 3).log()
    kernels.cpu_topk_topp_exact(logits, tensor([2, 4, 2]), tensor([1.0, 0.8, 0.6]))
    assert logits.isfinite().int().tolist() == [[0, 1, 0, 1], [0, 1, 1, 1], [0, 1, 0, 0]]


def compiled(name):
    """Returns one of the older build's kernels, with the arguments of vLLM 0.36."""
    from vllm.platforms import current_platform

    current_platform.import_kernels()
    checkpoints.add_arguments()
    if not hasattr(torch.ops._C, name):
        pytest.skip(f"the build for this CPU lacks {name}")
    torch.manual_seed(0)
    return getattr(torch.ops._C, name)


def test_a_delta_net_goes_on_from_a_checkpoint_as_in_one_pass() -> None:
    kernel, ints = compiled("chunk_gated_delta_rule_cpu"), {"dtype": torch.int32}
    inputs = [torch.randn(1, 110, 2, 64, dtype=torch.bfloat16) for _ in range(3)]
    inputs += [-torch.rand(1, 110, 2) / 50, torch.rand(1, 110, 2, dtype=torch.bfloat16)]
    states = torch.randn(4, 2, 64, 64)

    def run(first, starts, slots, *checkpoint):
        own = (one[:, first:] for one in inputs)
        starts, slots = tensor(starts, **ints), tensor(slots, **ints)
        kernel(*own, states, True, starts, False, True, slots, 1e-5, *checkpoint)

    run(0, [0, 10, 110], [0, 1], tensor([0, 64], **ints), tensor([0, 3], **ints))
    assert not torch.allclose(states[3], states[1], atol=0.1)
    run(74, [0, 36], [3])
    assert torch.allclose(states[3], states[1], atol=0.02)


def test_a_scan_in_chunks_returns_the_state_after_each() -> None:
    kernel = compiled("mamba_chunk_scan_fwd_cpu")
    x, b, c = (torch.randn(12, 2, 16, dtype=torch.bfloat16) for _ in range(3))
    dt, decay, first = torch.rand(12, 2), -torch.rand(2), torch.randn(2, 2, 16, 16)

    def run(starts, *chunks):
        out, states, starts = torch.zeros_like(x), first.clone(), tensor(starts, dtype=torch.int32)
        kernel(out, states, x, dt, decay, b, c, None, None, starts, *chunks)
        return out, states

    after = torch.zeros(3, 2, 16, 16)
    out, states = run([0, 4, 12], after, tensor([0, 4, 9, 12]))
    whole_out, whole = run([0, 4, 12])
    assert torch.equal(out, whole_out)
    assert torch.equal(states, whole)
    assert torch.equal(after, torch.stack([whole[0], run([0, 4, 9])[1][1], whole[1]]))
