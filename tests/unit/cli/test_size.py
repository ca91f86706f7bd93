# SPDX-License-Identifier: Apache-2.0
"""``umbp size``: what requests share, and the flags and output of the command."""

import io
import json
import logging
import sys
from pathlib import Path

import pytest
from request_logs import json_lines, table

from umbp import sizing
from umbp.cli.main import EXIT_USAGE, main
from umbp.utils.console import progress_line

TRACE = Path(__file__).with_name("size_trace.jsonl")
BLOCK = 16


def write(path, *rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def row(timestamp, length, answer=1, **identity):
    return {
        "timestamp": timestamp,
        "input_length": length,
        "output_length": answer,
        **identity,
    }


@pytest.fixture
def log_file(tmp_path):
    return tmp_path / "log.jsonl"


# ---------------------------------------------------------------- formats


def shared_blocks(path):
    """Returns how many blocks of each prompt were in a prompt before it."""
    log = sizing.read_log(path, BLOCK)
    return sizing.gpu_hits(log, 1 << 30)


def test_a_turn_begins_with_the_prompt_and_the_answer_before_it(log_file):
    turns = [
        row("2026-01-01T10:00", 100, 61, session_id="a"),
        row("2026-01-01T10:01", 170, 20, session_id="b"),
        row("2026-01-01T10:02", 170, 20, session_id="a"),
    ]
    # 160 tokens have KV: the last one of the answer was never computed.
    assert shared_blocks(write(log_file, *turns)) == [0, 0, 10]
    assert shared_blocks(write(log_file, *reversed(turns))) == [0, 0, 10]


@pytest.mark.parametrize(
    ("length", "shared"),
    [
        (161, 10),
        (160, 6),  # The template has left out the reasoning of the answer.
        (100, 6),
        (99, 0),  # A new conversation of the same user.
    ],
)
def test_the_length_of_a_prompt_tells_what_it_shares(log_file, length, shared):
    turns = row(0, 100, 61, session_id=7), row(1, length, session_id=7)
    assert shared_blocks(write(log_file, *turns))[1] == shared


def test_equal_hashes_after_different_ones_share_nothing(log_file):
    rows = row(0, 33, hash_ids=[1, 2]), row(0, 33, hash_ids=[3, 2]), row(0, 33, hash_ids=[1, 2])
    assert shared_blocks(write(log_file, *rows)) == [0, 0, 2]


def test_the_last_token_of_a_prompt_is_always_computed(log_file):
    rows = [row(0, length, hash_ids=[1, 2]) for length in (32, 32, 33)]
    assert shared_blocks(write(log_file, *rows)) == [0, 1, 2]


@pytest.mark.parametrize(
    ("length", "hash_count", "expected"),
    [(6758, 14, 512), (521, 33, 16), (521, 32, 16), (512, 1, 512), (65, 2, 64), (1000, 10, 100)],
)
def test_the_longest_prompt_tells_how_many_tokens_a_hash_covers(
    log_file, length, hash_count, expected
):
    rows = row(0, 3, hash_ids=[]), row(0, length, hash_ids=list(range(hash_count)))
    assert sizing.read_log(write(log_file, *rows)).block_tokens == expected


def test_vllm_logs_enough_with_its_level_debug(log_file):
    request_logger = pytest.importorskip("vllm.entrypoints.serve.utils.request_logger")
    handler = logging.FileHandler(log_file)
    handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    level = request_logger.logger.level
    request_logger.logger.addHandler(handler)
    request_logger.logger.setLevel(logging.DEBUG)
    try:
        log = request_logger.RequestLogger(max_log_len=None)
        for length in (300, 200):
            text = "What is prompt_token_ids: [1, 2], prompt_embeds shape: None."
            log.log_inputs(f"cmpl-{length}", text, list(range(length)), None, None, None)
    finally:
        request_logger.logger.removeHandler(handler)
        request_logger.logger.setLevel(level)
        handler.close()
    found = sizing.read_log(log_file)
    assert [request.prompt_tokens for request in found.requests] == [300, 200]
    assert sizing.gpu_hits(found, 1 << 30) == [0, 3]


# ---------------------------------------------------------------- command


def run(capsys, *arguments):
    """Runs the command, and returns its output."""
    try:
        status = main(["size", *arguments])
    except SystemExit as ending:
        status = ending.code
    output, error = capsys.readouterr()
    assert status in (0, None), error
    return output


@pytest.mark.xslow
def test_it_recommends_the_smallest_size_that_is_nearly_as_good_as_any(capsys):
    arguments = (str(TRACE), "--gpu-tokens", "20000", "--bytes-per-token", "1024")
    found = json.loads(run(capsys, *arguments, "--json"))
    recommended = found["recommended_pool_bytes"]
    none, *pools, unlimited = found["pools"]
    restored = {pool["pool_bytes"]: pool["restored_tokens"] for pool in pools}
    assert none["restored_tokens"] == 0
    *_, last_but_one, last = sorted(restored)
    assert last == recommended
    assert restored[last] >= 0.95 * unlimited["restored_tokens"] > restored[last_but_one]
    text = run(capsys, *arguments, "--prefill-tokens-per-second", "1000")
    assert f"Use {recommended >> 20} MiB of host memory: it restores" in text
    assert f"{unlimited['restored_tokens'] / 1000:,.0f} s" in text


def test_it_compares_the_sizes_that_it_is_given(capsys):
    arguments = (str(TRACE), "--gpu-tokens", "20000", "--bytes-per-token", "1024")
    found = json.loads(run(capsys, *arguments, "--pool", "2MiB,1MiB", "--json"))
    assert [pool["pool_bytes"] for pool in found["pools"]] == [0, 1 << 20, 2 << 20, None]
    assert found["recommended_pool_bytes"] is None
    assert "Omit --pool" in run(capsys, *arguments, "--pool", "1MiB")


def test_flags_take_values_as_vllm_and_umbp_print_them(capsys):
    typed = ("--gpu-tokens", "20,000", "--bytes-per-token", "1 KiB", "--pool", "1,024MiB")
    plain = ("--gpu-tokens", "20000", "--bytes-per-token", "1024", "--pool", "1073741824")
    speed = "--prefill-tokens-per-second"
    assert run(capsys, str(TRACE), *typed, speed, "4k") == run(
        capsys, str(TRACE), *plain, speed, "4000"
    )


def test_a_piped_table_with_its_own_names_in_an_ascii_locale(capsys, monkeypatch):
    text = "wann,wer,frage,antwort\n" + table().partition("\n")[2] + "9,kim,,\n"
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode()), "ascii"))
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "ascii"))
    flags = "--time-field wann --session-field wer --input-field frage --output-field antwort"
    assert main(f"size - --gpu-tokens 0 --bytes-per-token 144KiB {flags}".split()) == 0
    assert b"57.2% |  42.8% | ++++" in output.getvalue()
    assert capsys.readouterr().err.startswith("warning: skipped 1 line (line 11)")


def test_a_large_log_is_estimated_unless_it_must_be_exact(capsys, log_file):
    log_file.write_text(json_lines(row(at, 65, session_id=at % 10) for at in range(600)))
    arguments = (str(log_file), "--gpu-tokens", "0", "--bytes-per-token", "1", "--pool", "640")
    for flags in ((), ("--exact",)):
        found = json.loads(run(capsys, *arguments, "--json", *flags))
        assert found["exact"] == bool(flags)
        assert found["pools"][1]["restored_tokens"] == 590 * 64


@pytest.mark.parametrize(
    ("is_terminal", "expected"), [(False, "at 2\nat 8\n"), (True, "\rat 2\rat 3\rat 8\r    \r")]
)
def test_long_work_shows_its_progress(is_terminal, expected):
    stream, now = io.StringIO(), 0
    stream.isatty = lambda: is_terminal
    with progress_line(stream, lambda: now) as show:
        for now in (0, 2, 3, 8):
            show(f"at {now}")
    assert stream.getvalue() == expected


@pytest.mark.xslow
def test_the_engines_options_decide_how_many_copies_the_pool_keeps(capsys, tmp_path):
    model = tmp_path / "config.json"
    model.write_text('{"num_hidden_layers": 1, "kv_lora_rank": 512, "qk_rope_head_dim": 64}')

    def result(more="", **options):
        flags = f"--gpu-tokens 20000 --pool 16MiB --json --tensor-parallel-size 8 --model {model}"
        flags += f" {more}"
        found = json.loads(run(capsys, str(TRACE), *flags.split(), "--config", json.dumps(options)))
        return found["bytes_per_token"], found["pools"][1]["restored_tokens"]

    size, restored = result()
    assert (size, result(dedup_tp_replicated_kv=False)[0]) == (1152, 8 * 1152)
    assert result("--nnodes 2 --pipeline-parallel-size 2")[0] == 1152
    assert result("--nnodes 2")[0] == 2 * 1152
    assert result(disk_path="kv", disk_capacity_bytes="1TiB")[1] > restored
    assert result(disk_path="kv", disk_capacity_bytes="1MiB")[1] == restored
    assert result(eviction_policy="lru")[1] < restored


def test_states_take_room_beside_the_tokens(capsys, log_file):
    write(log_file, *(row(at, 641, session_id=at % 10) for at in range(20)))
    flags = "--gpu-tokens 0 --bytes-per-token 1 --bytes-per-state 1280 --pool 19199,19200 --json"
    found = json.loads(run(capsys, str(log_file), *flags.split()))
    assert found["unlimited_pool_bytes"] == 10 * (640 + 1280)
    assert [pool["restored_tokens"] for pool in found["pools"]] == [0, 0, 6400, 6400]


def test_a_lack_of_memory_is_one_line(capsys, monkeypatch):
    monkeypatch.setattr("umbp.sizing.curve.numbered_blocks", lambda *_: bytearray(1 << 60))
    assert main(["size", str(TRACE), "--gpu-tokens", "1", "--bytes-per-token", "1"]) == EXIT_USAGE
    assert "ran out of memory; give it a shorter part of the log" in capsys.readouterr().err


def test_it_says_when_a_pool_is_of_no_use(capsys):
    text = run(capsys, str(TRACE), "--gpu-tokens", "10000000", "--bytes-per-token", "1024")
    assert "A pool would restore nothing" in text


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("config", "ranks", "token_bytes"),
    [
        ({"num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128}, 8, 147_456),
        ({"num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128}, 16, 147_456),
        ({"num_attention_heads": 32, "hidden_size": 4096}, 1, 589_824),
        ({"kv_lora_rank": 512, "qk_rope_head_dim": 64}, 1, 41_472),
        ({"kv_lora_rank": 512, "qk_rope_head_dim": 64}, 8, 41_472),
    ],
)
def test_it_knows_the_kv_size_of_a_model(capsys, tmp_path, config, ranks, token_bytes):
    text = json.dumps({"text_config": {"num_hidden_layers": 36, **config}})
    (tmp_path / "config.json").write_text(text)
    common = (str(TRACE), "--gpu-tokens", "20000", "--pool", "8GiB", "--json")
    by_model = run(capsys, *common, "--model", str(tmp_path), "--tensor-parallel-size", str(ranks))
    assert by_model == run(capsys, *common, "--bytes-per-token", str(token_bytes))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("--bytes-per-token", "0"), "--bytes-per-token is 0"),
        (("--gpu-tokens", "many"), "--gpu-tokens: 'many' is not a number"),
        ((), "--model DIR or --bytes-per-token N"),
        (
            ("--config", json.dumps({"disk_path": "kv", "disk_capacity_bytes": 10**400})),
            "option disk_capacity_bytes is more than",
        ),
        (("--model", "/nowhere"), "--model /nowhere: cannot tell the KV size"),
        (("--bytes-per-token", "9", "--pool", "1GiB,x"), "--pool 1GiB,x: 'x' is not a size such"),
    ],
)
def test_wrong_options_are_one_line(capsys, arguments, expected):
    assert main(["size", str(TRACE), "--gpu-tokens", "1", *arguments]) == EXIT_USAGE
    output, error = capsys.readouterr()
    assert not output
    assert expected in error
    assert error.count("\n") == 1
