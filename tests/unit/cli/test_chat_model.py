# SPDX-License-Identifier: Apache-2.0
"""A model is a folder, or is fetched from Hugging Face."""

import io
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from rich.console import Console

from umbp.demo.chat_model import fetch_model
from umbp.errors import ConfigError

CONSOLE = Console(file=io.StringIO())


def test_a_folder_is_used_as_it_is(tmp_path: Path) -> None:
    assert fetch_model(str(tmp_path), CONSOLE) == str(tmp_path)


@pytest.mark.parametrize("model", ["/no/such/folder", "no-such-organisation/no-such-model"])
def test_a_model_that_cannot_be_fetched_is_one_line(
    model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    constants = pytest.importorskip("huggingface_hub.constants")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match=f"--model {model} cannot be fetched; name a") as error:
        fetch_model(model, CONSOLE)
    assert "\n" not in str(error.value)


class Hub(BaseHTTPRequestHandler):
    """Has one file for each model. That of ``broken/model`` cannot be decoded."""

    COMMIT, FILE = 40 * "a", b'{"model_type": "llama"}'

    def do_HEAD(self):
        self.send_response(200)
        self.send_header("X-Repo-Commit", self.COMMIT)
        self.send_header("ETag", 40 * "b")
        self.send_header("Content-Length", str(len(self.FILE)))
        self.end_headers()

    def do_GET(self):
        if "/tree/" in self.path:
            file = {"type": "file", "path": "config.json", "size": len(self.FILE), "oid": 40 * "b"}
            body = json.dumps([file]).encode()
        elif self.path.startswith("/api/"):
            model = {"id": "a/b", "sha": self.COMMIT, "siblings": [{"rfilename": "config.json"}]}
            body = json.dumps(model).encode()
        else:
            body = self.FILE
        self.send_response(200)
        if self.path.startswith("/broken/"):
            self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


FETCH = """
import sys
from rich.console import Console
from umbp.demo.chat_model import fetch_model
from umbp.errors import ConfigError
try:
    print(fetch_model(sys.argv[1], Console(quiet=True)))
except ConfigError as error:
    print(error)
"""


def fetch(model, folder, **variables):
    """Returns the model's folder or the error, from a process that reads these variables."""
    pytest.importorskip("huggingface_hub")
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as hub:
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        variables |= {"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}", "NO_PROXY": "*"}
        variables |= {"HF_HOME": str(folder), "HF_HUB_OFFLINE": "0", "HF_TOKEN": ""}
        try:
            command = [sys.executable, "-c", FETCH, model]
            return subprocess.check_output(command, env=os.environ | variables, text=True).strip()
        finally:
            hub.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
def test_a_timeout_of_centuries_does_not_stop_the_download(tmp_path, variable):
    folder = fetch("good/model", tmp_path, **{variable: str(10**11)})
    assert Path(folder, "config.json").read_bytes() == Hub.FILE


@pytest.mark.slow
def test_an_error_of_the_http_library_is_one_line(tmp_path):
    (line,) = fetch("broken/model", tmp_path).splitlines()
    assert line.startswith("--model broken/model cannot be fetched; name a folder")
