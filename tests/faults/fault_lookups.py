# SPDX-License-Identifier: Apache-2.0
"""Faults of the lookups between the two hosts of one engine. vLLM's own traffic passes."""

import contextlib
import time
from urllib.parse import urlsplit

from bad_wire import bad_wire
from fault_load import LoadReport, Served, drawn
from fault_servers import LOOKUP_TIMEOUT_MS
from served import Row, umbp
from served_cpu import ENVIRONMENT, FLAGS
from served_hosts import running_on_hosts
from served_models import checkpoint
from tiny_models import LLAMA
from waiting import until


class SpanningEngine:
    """A ``vllm serve`` with a rank on each host. It is its own server and only engine."""

    mode = "one engine on two hosts"

    def __init__(self, folder):
        self._folder = folder
        self._step_times = folder / "step_times"
        self._stack = contextlib.ExitStack()

    def start(self):
        flags = {
            "tensor-parallel-size": 2,
            "no-async-scheduling": True,
            "scheduler-cls": "fault_scheduler.TimedScheduler",
            "kv-transfer-config": umbp(backend="embedded", lookup_timeout_ms=LOOKUP_TIMEOUT_MS),
        }
        variables = {"STEP_TIMES": str(self._step_times), "VLLM_LOGGING_LEVEL": "WARNING"}
        row = Row(model=checkpoint(LLAMA), flags=FLAGS | flags, environment=ENVIRONMENT | variables)
        self._folder.mkdir()
        self.server = self._stack.enter_context(running_on_hosts(row, self._folder))
        _, (url,) = self.server.workers("lookup_ports")
        self.port = urlsplit(url).port

    def start_engines(self):
        return [self]

    def end(self):
        self._stack.close()

    kill = end

    def answer_until(self, prompts, until_s):
        """Does over HTTP what ``fault_load.answer_until`` does."""
        self._step_times.write_text("")
        begun_s, served = time.time(), []
        for index in drawn(len(prompts), until_s):
            self.server.forget()
            sent_s = time.time()
            try:
                reply = self.server.answer(prompts[index])
                served.append(Served(sent_s, index, tuple(reply.tokens), reply.cached))
            except TimeoutError:
                served.append(Served(sent_s, index, None, 0))
        longest_s = max(map(float, self._step_times.read_text().split()))
        return LoadReport(tuple(served), longest_s, begun_s, time.time())


def _on_lookups(engine, **faults):
    network = engine.server.network
    return bad_wire(network, network.hosts[1], tcp_port=engine.port, **faults)


@contextlib.contextmanager
def _with_misses(engine, **faults):
    """Checks that the fault reaches the lookups: one fails, or its reply comes too late."""
    name = "vllm:umbp_lookup_faults_total"
    before = engine.server.metric(name)
    with _on_lookups(engine, **faults):
        yield
        until(lambda: engine.server.metric(name) > before)


def cut(engine):
    return _with_misses(engine, loss=1)


def too_late(engine):
    return _with_misses(engine, delay_s=LOOKUP_TIMEOUT_MS / 1000)


def unsteady(engine):
    """Lets some answers come just in time, and others just too late."""
    return _on_lookups(engine, delay_s=0.45 * LOOKUP_TIMEOUT_MS / 1000, jitter_s=0.05, loss=0.05)
