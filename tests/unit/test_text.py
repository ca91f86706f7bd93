# SPDX-License-Identifier: Apache-2.0
"""What clients, files and servers have written stays text in the log and in each command."""

import json
import logging

import pytest
from old_releases import RELEASES
from traced_cores import traced, whole_life

from umbp.cli.main import main
from umbp.utils.text import LINE_CHARACTERS, as_text

ODD = "chat-7\nMARK\r\x1b[1m\x9b\u2028\u202e[/bold]:smile:"
SAMPLES = RELEASES / "0.14.0"

logger = logging.getLogger("umbp.any.module")


def assert_text(output):
    lines = output.split("\n")
    assert all(line.isprintable() and len(line) <= LINE_CHARACTERS for line in lines)
    assert not any(line.strip().startswith("MARK") for line in lines)


@pytest.mark.parametrize("text", ["Größe 模型 🙂", r"C:\new 100% {x}", ""])
def test_printable_text_stays_as_it_is(text):
    assert as_text(text) == text


@pytest.mark.parametrize("value", [ODD, ODD * 1000, "\x00" * 1500, "x " * 10**6], ids=len)
def test_a_log_line_keeps_its_own_words_around_any_value(value, caplog):
    logger.warning("request %s has %d%% too much; send less", value, 5)
    (line,) = caplog.messages
    assert line.isprintable()
    assert line.startswith("request ")
    assert line.endswith(" has 5% too much; send less")
    assert len(line) <= LINE_CHARACTERS


def test_a_traceback_has_its_frames_and_no_line_of_a_client(caplog):
    try:
        raise ValueError(ODD * 1000)
    except ValueError:
        logger.exception("failed")
    assert_text(caplog.records[0].exc_text)
    assert 'test_text.py", line' in caplog.text
    assert r"ValueError: chat-7\nMARK" in caplog.text


def test_other_loggers_are_left_alone(caplog):
    logging.getLogger("umbpish").warning("%s", ODD)
    assert caplog.messages == [ODD]


@pytest.fixture
def run(capsys):
    def output(*arguments):
        main(list(map(str, arguments)))
        printed = "".join(capsys.readouterr())
        assert_text(printed)
        return printed

    return output


@pytest.mark.parametrize("repeats", [1, 1000])
def test_a_request_id_in_explain_and_trace(run, tmp_path, repeats):
    name, log = ODD * repeats, tmp_path / "engine.lookups.jsonl"
    row = json.loads((SAMPLES / log.name).read_text().splitlines()[0])
    log.write_text(json.dumps(row | {"request": name}) + "\n")
    assert r"chat-7\nMARK" in run("explain", log)
    core = traced(trace := tmp_path / "engine.trace.jsonl")
    whole_life(core, name, 0.0)
    assert r"request chat-7\nMARK" in run("trace", trace, "--request", "chat-7")
    assert r"try chat-7" in run("trace", trace, "--request", "other")


def test_the_fields_of_a_manifest(run, tmp_path):
    report = json.loads((SAMPLES / "memory.manifest.json").read_text())
    report["instance"] = "[/bold]\x1b[1m"
    report["manifest"] |= {"key_namespace": ODD, ODD: 1}
    (other := tmp_path / "other.manifest.json").write_text(json.dumps(report))
    assert r"chat-7\nMARK" in run("explain", SAMPLES / "memory.manifest.json", other)


def test_a_path_in_an_error_and_in_the_doctor(run, tmp_path):
    path = tmp_path / ODD
    assert "chat-7" in run("disk", path)
    options = {"disk_path": str(path), "disk_capacity_bytes": "1GiB"}
    assert "chat-7" in run("doctor", "--config", json.dumps(options))
