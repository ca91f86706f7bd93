# SPDX-License-Identifier: Apache-2.0
"""The results of AIPerf 0.13 and inference-perf 0.7 need no flag. The rows have their fields."""

import json

import pytest
from request_logs import REPLAYED, ROWS, json_lines, replayed

from umbp.errors import ConfigError
from umbp.sizing.log import Timespan


def aiperf(script=str, has_usage=True):
    records = []
    for at, session, prompt, answer in map(dict.values, ROWS):
        metadata = {"session_num": at, "x_request_id": f"r{at}", "x_correlation_id": session}
        metadata |= {"conversation_id": script(session), "worker_id": f"worker_{at % 8}"}
        metadata["request_start_ns"] = (1_798_577_206 + at) * 10**9
        # The client's own count leaves out the chat template.
        counts = {"input_sequence_length": prompt - 10 * has_usage}
        counts["output_sequence_length"] = answer
        if has_usage:
            counts |= {"usage_prompt_tokens": prompt, "usage_completion_tokens": answer}
        metrics = {name: {"value": count, "unit": "tokens"} for name, count in counts.items()}
        records.append({"metadata": metadata, "metrics": metrics})
    # It writes a record when the answer ends.
    return json_lines([*records[1::2], *records[::2]])


def inference_perf(script=str, has_sessions=True):
    records = []
    for at, session, prompt, answer in map(dict.values, ROWS):
        usage = {"prompt_tokens": prompt, "completion_tokens": answer}
        info = {
            "request_metrics": {"text": {"input_tokens": prompt - 1}},
            "response_metrics": {"output_tokens": answer + 1, "server_usage": usage},
            "extra_info": {"user_session": session, "chat_round": at // 12} if has_sessions else {},
            "input_tokens": prompt - 1,
        }
        request = json.dumps({"model": "m", "prompt": script(session) * prompt})
        records.append({"start_time": 12.5 + at, "request": request, "info": info, "error": None})
    return json.dumps(records, indent=2)


@pytest.mark.parametrize(
    "text", [aiperf(), aiperf(has_usage=False), inference_perf()], ids=["usage", "own", "perf"]
)
def test_results_are_read_without_a_flag(read, text):
    log = read(text)
    assert (replayed(log), log.span) == (REPLAYED, Timespan(32))
    assert all(line.startswith("read the field") for line in log.notes.lines())


@pytest.mark.parametrize("results", [aiperf, inference_perf])
def test_conversations_that_begin_alike_stay_apart_and_raise_doubt(read, results):
    log = read(results(script=lambda _: "same"))
    assert (replayed(log), log.notes.may_be_misread) == (REPLAYED, True)
    assert "2 of 3 conversations begin like another" in log.notes.warnings[-1]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (inference_perf(has_sessions=False), "only with enable_multi_turn_chat"),
        ('{"aiperf_version": "0.13.0"}', "are in profile_export.jsonl"),
        ('{"load_summary": {"count": 9}}', "are in per_request_lifecycle_metrics.json"),
    ],
    ids=["one turn", "AIPerf", "inference-perf"],
)
def test_other_files_are_refused_with_what_to_give(read, text, message):
    with pytest.raises(ConfigError, match=message):
        read(text)


def test_a_long_list_of_fields_begins_with_the_likely_ones(read):
    others = {f"latency_of_step_{number}": 1 for number in range(50)}
    row = {"stats": others, "size": {"prompt_token_sum": 900}, "client": {"thread_key": "a"}}
    with pytest.raises(ConfigError, match=r"its fields are size\.prompt_token_sum"):
        read(json_lines([row]))
    with pytest.raises(ConfigError, match=r"its fields are client\.thread_key"):
        read(json_lines([row]), fields={"input": "size.prompt_token_sum"})
