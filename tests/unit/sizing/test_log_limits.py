# SPDX-License-Identifier: Apache-2.0
"""A pipe that never ends is refused at a limit, in one line."""

import io
import json
import subprocess
import sys
import types

import pytest
from request_logs import ROWS

from umbp import sizing
from umbp.errors import ConfigError
from umbp.sizing import entries, files, limits

REQUEST = json.dumps(ROWS[0]) + "\n"


class Endless(io.RawIOBase):
    def __init__(self, first, line):
        self.rest, self.line = first.encode(), line.encode()

    def readable(self):
        return True

    def readinto(self, target):
        data = self.rest + self.line * (len(target) // len(self.line) + 1)
        target[:], self.rest = data[: len(target)], data[len(target) :]
        return len(target)


@pytest.mark.parametrize(
    ("first", "line", "message"),
    [
        ("", REQUEST, "more than 300 requests"),
        (REQUEST, "\n", "more than 200 lines in a row without a request"),
        (REQUEST, json.dumps(ROWS[0] | {"status": 500}) + "\n", "more than 200 lines in a row"),
        ("", "y\n", "has no requests"),
        ("", '{"size": 500}\n', "--input-field; its fields are size"),
        ("when,input_length\n", "1,500\n", "nothing that shows which requests share"),
        (
            "",
            REQUEST.replace("1000", "100000"),
            "need more memory than the 292.9 KiB that umbp has",
        ),
    ],
)
def test_an_endless_pipe_is_refused(monkeypatch, first, line, message):
    monkeypatch.setattr(limits, "REQUESTS_MAX", 300)
    monkeypatch.setattr(limits, "IDLE_LINES_MAX", 200)
    monkeypatch.setattr(entries, "TRIAL_LINES", 100)
    room = types.SimpleNamespace(available_bytes=300_000 if "memory" in message else 1 << 30)
    monkeypatch.setattr(limits, "memory_limits", lambda: room)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(Endless(first, line))))
    with pytest.raises(ConfigError, match=f"^standard input .*{message}"):
        sizing.read_log("-")


def test_a_folder_has_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "FILES_MAX", 2)
    for name in "abc":
        (tmp_path / f"{name}.log").touch()
    with pytest.raises(ConfigError, match="more than 2 files"):
        sizing.read_log(tmp_path)


@pytest.mark.slow
def test_a_limit_on_the_address_space_counts():
    request = json.dumps(ROWS[0] | {"input_length": 9000})
    command = (
        f"ulimit -v 600000; yes '{request}' | OPENBLAS_NUM_THREADS=1 "
        f"{sys.executable} -m umbp size - --gpu-tokens 0 --bytes-per-token 1KiB"
    )
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "requests or more, which need more memory" in done.stderr.splitlines()[-1]
