# SPDX-License-Identifier: Apache-2.0
"""Two hosts whose engines have nothing in common but a store, in a folder or in an S3 bucket."""

import contextlib
import os
import subprocess
import sys

import attrs
from network import Network, require_hosts
from s3_server import S3Server
from sharing_host import PATIENCE_S, Host, shared
from store_files import BucketFiles, StoreFiles


class StoreHosts(contextlib.ExitStack):
    """Ends all that it has started. With S3, or if ``is_apart``, each host is a network namespace.

    The hosts do not reach the store before ``bring_up``.

    Attributes:
        hosts: Each has its own temporary folder, and so its own server of ``shared``.
        server: The S3 server. None for a folder.
        volume: Has the folder.
    """

    def __init__(self, engines, folder, *, has_s3=False, is_apart=False):
        super().__init__()
        self._engines, self.network, self.server = engines, None, None
        self.volume, self._outage = folder / "volume", contextlib.ExitStack()
        if has_s3 or is_apart:
            require_hosts(with_rdma=False)
            self.network = self.enter_context(Network(2))
        if has_s3:
            self.server = self.enter_context(
                S3Server(folder / "s3", self.network.hub, is_down=True)
            )
            self.server.launch()
            for host in self.network.hosts:
                self._outage.enter_context(self.network.parted(host, self.network.hub))
            self.callback(self._outage.close)
        self.url = self.server.url if has_s3 else f"file://{self.volume}/kv"
        self.files = BucketFiles(self.server) if has_s3 else StoreFiles(self.volume / "kv")
        self.hosts = [self.enter_context(Host(engines)) for _ in range(2)]

    def bring_up(self):
        if self.server:
            self.server.await_writes()
            self._outage.close()
        else:
            self.volume.mkdir()

    def process(self, index, variables=None):
        """Starts a process on a host."""
        process, variables = self.hosts[index].process(), variables or {}
        if self.network:
            variables |= {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
        keys = self.server.environment if self.server else {}
        process.run(_move, self.network and self.network.hosts[index], variables | keys)
        return process

    def start(self, index, settings, backend="memory"):
        """Starts an engine on a host. With ``shared``, it starts the host's server."""
        options = settings.options | {"store_url": self.url, "store_capacity_bytes": "1GiB"}
        settings = attrs.evolve(settings, options=options)
        process = self.process(index)
        process.start(shared(settings) if backend == "shared" else settings, self._engines.models)
        return process

    def entered(self, index):
        """Programs that start inside the ``with`` block run on this host."""
        if self.server:
            return self.server.entered(self.network.hosts[index])
        return self.network.hosts[index].entered() if self.network else contextlib.nullcontext()

    def umbp(self, *arguments):
        """Runs a command of umbp on the first host."""
        command = [sys.executable, "-m", "umbp", *arguments]
        with self.entered(0):
            return subprocess.run(
                command, capture_output=True, text=True, timeout=PATIENCE_S, check=False
            )


def probe(engine, tokens, **sampling):
    """Answers with an empty GPU cache, and stores nothing. So a later try can still miss."""
    assert engine.reset_local()
    limits = {"kv_transfer_params": {"max_offload_tokens": 0}}
    return engine.answer(tokens, extra_args=limits, **sampling)


def _move(_, host, variables):
    if host:
        host.enter()
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(variables)
