# SPDX-License-Identifier: Apache-2.0
"""Stands in for ``vllm serve`` in tests of the benchmark's runs. It starts in a moment.

The connector's option ``fault`` makes it fail. ``tests/e2e/test_served.py`` has the real server.
"""

import importlib.util
import json
import os
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

FLAGS = dict(flag.partition("=")[::2] for flag in sys.argv)
OPTIONS = json.loads(FLAGS.get("--kv-transfer-config", "{}")).get("kv_connector_extra_config", {})
FAULT = OPTIONS.get("fault")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        name = "vllm:external_prefix_cache_hits_total"
        metrics = f"# TYPE {name} counter\n{name} {self.server.restored}\n"
        self.reply(metrics if self.path == "/metrics" else '{"version": "0"}')

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])) or "{}")
        if "prompt" in body:
            self.reply(self.answer(body["prompt"], body["max_tokens"]))
            return
        self.server.turns += body.get("method") == "use_second_stream"
        if FAULT == "second round" and self.server.turns == 3:
            os._exit(1)
        files = [importlib.util.find_spec(name).origin for name in body.get("args", ())]
        results = ["1e9"] if body.get("method") == "copy_rate" else files
        self.reply(json.dumps({"success": True, "results": results}))

    def answer(self, prompt, length):
        key = tuple(prompt[:64])
        cached = self.server.stored.get(key, 0)
        self.server.restored += cached
        if OPTIONS and FAULT != "forgets" and len(prompt) > 64:
            self.server.stored[key] = len(prompt)
        events = [{"choices": [{"token_ids": [7]}]}] * length
        events += [{"choices": [], "usage": {"prompt_tokens_details": {"cached_tokens": cached}}}]
        return "".join(f"data: {json.dumps(event)}\n\n" for event in events)

    def reply(self, text):
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__":
    if FAULT == "start":
        raise ValueError("wrong option")
    if FAULT == "hangs":
        threading.Event().wait()
    HTTPServer.request_queue_size = 64
    server = HTTPServer(("127.0.0.1", int(FLAGS["--port"])), Handler)
    server.stored, server.restored, server.turns = {}, 0, 0
    server.serve_forever()
