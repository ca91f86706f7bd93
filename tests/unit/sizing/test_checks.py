# SPDX-License-Identifier: Apache-2.0
"""A log that umbp may misread gets no confident advice, and the flag that it names mends it."""

import itertools
import json
import random
import re
import shlex

import pytest
from request_logs import json_lines, table

from umbp.cli.main import main
from umbp.connector.kv.pool_sizes import PoolSizes


def traffic(turns=5):
    """Yields (time, session, tokens before the turn, new tokens, answer), by session."""
    choose = random.Random(3)
    for session in range(6):
        old = 0
        for turn in range(turns):
            new, answer = choose.randrange(100, 900) + 3000 * (not turn), choose.randrange(50, 300)
            yield session + 10 * turn, f"c{session}", old, new, answer
            old += new + answer


def rows(lengths, turns=5):
    return [
        {"timestamp": at, "session_id": name, "output_length": answer, **lengths(old, new)}
        for at, name, old, new, answer in traffic(turns)
    ]


def whole(turns=5):
    return rows(lambda old, new: {"input_length": old + new}, turns)


def new_only(turns=5, hashes=False, delays=False):
    found, ids = rows(lambda _, new: {"input_length": new}, turns), itertools.count()
    for row in found:
        if hashes:
            row["hash_ids"] = [next(ids) for _ in range(-(-row["input_length"] // 64))]
        if delays and row["timestamp"] >= 10:
            row.update(timestamp=None, delay=10)
    return found


@pytest.fixture
def size(tmp_path, capsys):
    def size(text, *flags, model=("--bytes-per-token", "1024")):
        """Returns the result, or None if the log is refused, and all messages."""
        (tmp_path / "log").write_text(text)
        status = main(
            ["size", str(tmp_path / "log"), "--gpu-tokens", "0", "--json", *model, *flags]
        )
        out, err = capsys.readouterr()
        # On a busy machine, there are also lines of progress.
        lines = err.splitlines(keepends=True)
        messages = "".join(line for line in lines if line.startswith(("warning:", "umbp size:")))
        return None if status else json.loads(out), messages

    return size


def bedrock(old, new):
    cached = {"cacheReadInputTokens": old, "cacheWriteInputTokens": new - 40}
    return {"usage": {"inputTokens": 40, **cached}}


def mixed(old, new):
    if new % 2:
        return {"prompt_tokens": old + new}
    return {"input_tokens": 5, "cache_read_tokens": old, "cache_creation_tokens": new - 5}


MISREAD = {
    "prefix": table(rows(lambda old, new: {"prefix_len": old, "input_len": new})),
    "camel case": json_lines(rows(bedrock)),
    "nested": json_lines(rows(lambda old, new: {"input_tokens": new, "cache": {"read": old}})),
    "one of two is known": json_lines(
        rows(
            lambda old, new: {
                "input_tokens": 1,
                "cache_read_input_tokens": old or None,
                "cache_write_input_tokens": new - 1,
            }
        )
    ),
    "two clients": json_lines(rows(mixed)),
    "new tokens": json_lines(new_only()),
    "new hashes": json_lines(new_only(hashes=True)),
    "delays": json_lines(new_only(hashes=True, delays=True)),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", MISREAD)
def test_the_first_flag_that_a_message_names_gives_the_right_result(size, kind):
    found, messages = size(MISREAD[kind])
    assert found is None or (found["doubtful"] and found["advice"].startswith("Do not rely"))
    flags = shlex.split(re.search(r"give (--new-tokens-only|--cached-field \S+)", messages)[1])
    found, right = size(MISREAD[kind], *flags)[0], size(json_lines(whole()))[0]
    assert (found["pools"], found["advice"]) == (right["pools"], right["advice"])
    assert right["advice"].startswith("Use ")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("log", "flags", "cause"),
    [
        (rows(lambda old, new: {"input_tokens": 3 + old // 999, "x": old}), [], "implausibly"),
        (new_only(turns=2, delays=True), [], "has no time in 6 of 6 later turns"),
        ([row | {"timestamp": row["session_id"][1]} for row in whole()], [], "must be larger"),
        (new_only()[:10] + whole()[10:], [], "shorter than the turn before"),
        (new_only()[:15] + whole()[15:], ["--new-tokens-only"], "omit --new-tokens-only"),
        ([row | {"session_id": "-"} for row in whole()], [], "have no conversation"),
    ],
)
def test_other_doubts_name_their_cause(size, log, flags, cause):
    found, messages = size(json_lines(log), *flags)
    assert found["advice"].startswith("Do not rely")
    assert cause in messages
    (warning,) = (one for one in found["misreadings"] if cause in one)
    assert f'"{warning.partition("; ")[0]}"' in found["advice"]


def test_a_doubt_names_no_warning_that_is_harmless(size):
    flags = ["--disk-read-bytes-per-second", "1GiB"]
    found, _ = size(json_lines(new_only()), *flags)
    assert any("has no effect" in one for one in found["warnings"])
    assert "has no effect" not in found["advice"] + "".join(found["misreadings"])
    assert 'See the warning "' in found["advice"]


@pytest.mark.slow
def test_cached_tokens_that_the_prompt_includes_raise_no_doubt(size):
    def lengths(old, new):
        others = {"cache_size_bytes": 1 << 20, "total_cached_tokens": 9 * old, "prefix_id": 70_000}
        return {"input_length": old + new, "details": {"cached_tokens": old}, **others}

    assert size(json_lines(rows(lengths))) == (size(json_lines(whole()))[0], "")


def with_hits(hits, session=lambda row: row["session_id"]):
    found = rows(
        lambda old, new: {"input_length": old + new, "usage": {"cached_tokens": hits(old)}}
    )
    return json_lines(row | {"session_id": session(row)} for row in found)


def test_the_replay_must_agree_with_the_engines_own_hits(size):
    def doubts(text, gpu_tokens):
        return " ".join(size(text, "--gpu-tokens", str(gpu_tokens))[0]["misreadings"])

    invented = with_hits(
        int, lambda row: row["timestamp"] if row["session_id"] > "c2" else row["session_id"]
    )
    assert "but the replay finds at most" in doubts(invented, 0)
    assert "on the GPU alone" in doubts(with_hits(lambda _: 0), 10**6)
    for hits, gpu_tokens in ((int, 0), (int, 10**6), (lambda _: 0, 0), (lambda _: None, 10**6)):
        assert not doubts(with_hits(hits), gpu_tokens)


def test_a_log_is_refused_before_vllm_is_asked_and_a_missing_model_before_the_log_is_read(
    size, tmp_path, monkeypatch
):
    assert "cannot tell the KV size" in size("", model=("--model", str(tmp_path)))[1]
    (tmp_path / "config.json").write_text("{}")
    monkeypatch.setattr("umbp.sizing.run.model_sizes", lambda *_: pytest.fail("asked vLLM"))
    assert "has no requests" in size("", model=("--model", str(tmp_path)))[1]


def test_a_misspelt_cached_field_is_refused(size):
    found, messages = size(MISREAD["prefix"], "--cached-field", "prefix_len,prefx")
    assert found is None
    assert "has no field 'prefx' for --cached-field" in messages


@pytest.mark.slow
def test_a_line_without_a_request_may_open_a_conversation(size):
    lines = []
    for name, turns in itertools.groupby(whole(), lambda row: row.pop("session_id")):
        lines.append({"type": "meta", "payload": {"id": name}})
        for turn in turns:
            lines += [{"type": "item", "payload": {"id": len(lines)}}, turn]
    assert "for the first line, its fields are type, payload.id" in size(json_lines(lines))[1]
    found, _ = size(json_lines(lines), "--session-field", "payload.id")
    assert found["pools"] == size(json_lines(whole()))[0]["pools"]


@pytest.mark.parametrize(
    ("block", "finer", "advice", "unit"),
    [
        (8192, 16, "shorter than this model's blocks", 16),
        (8192, 0, "shorter than this model's blocks", None),
        (2048, 16, "Use ", 16),
        (64, 16, "Use ", None),  # The log has blocks of this length, so no unit adds a hit.
    ],
)
def test_a_unit_is_advised_if_it_helps_this_log(size, monkeypatch, block, finer, advice, unit):
    def result(unit_tokens):
        sizes = PoolSizes(1024, 1 << 20, block, unit_tokens, finer_unit_tokens=finer)
        monkeypatch.setattr("umbp.sizing.run.model_sizes", lambda *_: (sizes, []))
        return size(json_lines(whole()), model=("--model", "hybrid"))[0]

    found = result(block)
    assert advice in found["advice"]
    assert (found["model_block_tokens"], found["recommended_prefix_match_unit"]) == (block, unit)
    row = result(16)["pools"][-1]
    share = row["restored_tokens"] / (row["restored_tokens"] + row["computed_tokens"])
    assert (f"then have {share:.1%}" in found["advice"]) is bool(unit)


def test_no_prefix_comes_back_only_if_that_is_the_cause(size):
    def advice(prompts, *flags):
        log = [{"input_length": 64 * len(ids) + 1, "hash_ids": ids} for ids in prompts]
        return size(json_lines(log), *flags)[0]["advice"]

    assert "no prefix is reused" in advice([[1, 2], [3, 4]])
    assert "no recurrent state" in advice([[1, 2, 3], [1, 4, 5]], "--bytes-per-state", "1MiB")
    short = json_lines({"input_length": length, "session_id": 1} for length in (30, 50))
    assert "do not fill a block of 64 tokens" in size(short)[0]["advice"]
    assert size(short, "--block-tokens", "16")[0]["advice"].startswith("Use ")
