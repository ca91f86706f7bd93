# SPDX-License-Identifier: Apache-2.0
"""A real S3 server with made-up keys, in a network namespace that has no way out.

Without keys, obstore asks the cloud's metadata address. So every process that uses it starts in
the server's namespace: through ``call``, ``run`` or ``entered``. Never use obstore in pytest's own
process, because its threads would stay in the namespace of their first use.

Needs root, and SeaweedFS's program ``weed``: on PATH, or where `.ci/run` installs it.
"""

import contextlib
import http.client
import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import pytest
from network import Host, Network, require_hosts, why_no_hosts

BUCKET: Final = "kvs"
KEY_ID: Final = "made-up-key-id"
SECRET: Final = "made-up-secret"
PATIENCE_S: Final = 120.0

_INSTALLED: Final = Path(__file__).parents[2] / ".envs/conda/seaweedfs/bin"
PROGRAM: Final = shutil.which("weed") or shutil.which("weed", path=_INSTALLED)
_MISSING: Final = "install conda-forge's seaweedfs"
_S3_PORT, _FILER_PORT = 8333, 8888


def why_no_s3() -> str | None:
    """Returns the reason why this machine cannot run the server; None if it can."""
    return why_no_hosts(with_rdma=False) or (None if PROGRAM else _MISSING)


def require_s3() -> None:
    """Skips a test if this machine cannot run the server. The test must be ``privileged``."""
    require_hosts(with_rdma=False)
    if PROGRAM is None:
        pytest.skip(_MISSING)


class S3Server(contextlib.ExitStack):
    """Starts the server, with the empty bucket ``BUCKET``. ``close`` ends it.

    Args:
        folder: A new folder for its objects and its log.
        host: Where it runs, such as a network's hub. By default, it gets a host of its own.
        is_down: Whether it starts only with ``start``. A start takes about 16 s, mostly idle.

    Attributes:
        url: A ``store_url`` in the bucket.
        environment: The variables with which a client reaches the server.
    """

    def __init__(self, folder: Path, host: Host | None = None, *, is_down: bool = False) -> None:
        super().__init__()
        require_s3()
        self.folder = folder
        self.host = host or self.enter_context(Network(0)).hub
        self.url = f"s3://{BUCKET}/fleet"
        self.environment = {
            "AWS_ENDPOINT_URL_S3": f"http://{self.host.address}:{_S3_PORT}",
            "AWS_ENDPOINT_URL": f"http://{self.host.address}:{_S3_PORT}",
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_REGION": "us-east-1",
            **dict.fromkeys(("NO_PROXY", "no_proxy"), f"{self.host.address},127.0.0.1,localhost"),
        }
        self._process: subprocess.Popen[bytes] | None = None
        folder.mkdir(parents=True)
        keys = [{"accessKey": KEY_ID, "secretKey": SECRET}]
        user = {"name": "tests", "credentials": keys, "actions": ["Admin"]}
        (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
        self.callback(self.kill)
        try:
            if not is_down:
                self.start()
        except BaseException:
            self.close()
            raise

    def start(self) -> None:
        """Starts the server with the objects that it had, and waits until it takes writes."""
        self.launch()
        self.await_writes()

    def launch(self) -> None:
        assert self._process is None
        flags = (
            f"-dir=/tmp -ip={self.host.address} -master.telemetry=false -master.raftHashicorp "
            "-master.electionTimeout=1s -master.volumeSizeLimitMB=1024 -volume.max=64 "
            f"-volume.minFreeSpace=0 -filer -filer.port={_FILER_PORT} -s3 -s3.port={_S3_PORT} "
            "-s3.port.iceberg=0 -s3.config=/tmp/s3.json"
        )
        # Its sockets have fixed names in /tmp, so each server sees its own folder there. The
        # program may lie in /tmp, too.
        script = f'exec 3< "$1" && mount --bind "$2" /tmp && exec /proc/self/fd/3 server {flags}'
        with self.host.entered(), (self.folder / "log").open("a") as log:
            self._process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-c", script, "sh", PROGRAM, self.folder],
                cwd=self.folder,
                env={"PATH": os.environ["PATH"], "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"},
                stdout=log,
                stderr=log,
            )

    def await_writes(self) -> None:
        give_up_s = time.monotonic() + PATIENCE_S
        while not self.call(self._is_ready):
            is_starting = self._process.poll() is None and time.monotonic() < give_up_s
            assert is_starting, f"the S3 server does not start: see {self.folder}/log"
            time.sleep(0.5)

    def hang(self) -> None:
        """Stops the process. The kernel still accepts connections."""
        os.kill(self._process.pid, signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self._process.pid, signal.SIGCONT)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def restart(self) -> None:
        self.kill()
        self.start()

    @contextlib.contextmanager
    def entered(self, host: Host | None = None) -> Iterator[None]:
        """Processes that start in the ``with`` block get the keys, and run on ``host``."""
        with pytest.MonkeyPatch.context() as patch, (host or self.host).entered():
            for name in filter(lambda name: name.startswith("AWS_"), list(os.environ)):
                patch.delenv(name)
            for name, value in self.environment.items():
                patch.setenv(name, value)
            yield

    def run(
        self, *command: str | Path, environment: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Runs a program beside the server, with the keys and with ``environment``."""
        with self.entered():
            return subprocess.run(
                command,
                env={**os.environ, **(environment or {})},
                capture_output=True,
                text=True,
                timeout=PATIENCE_S,
                check=False,
            )

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a function in a forked process beside the server, and returns its result.

        The function may hang and resume the server. What it raises becomes an ``AssertionError``.
        """
        context = multiprocessing.get_context("fork")
        ours, theirs = context.Pipe(duplex=False)

        def answer() -> None:
            try:
                theirs.send((function(*arguments), None))
            except BaseException:
                theirs.send((None, traceback.format_exc()))

        process = context.Process(target=answer)
        with ours:
            with self.entered(), theirs:
                process.start()
            try:
                assert ours.poll(PATIENCE_S), f"{function.__name__} hangs"
                result, failure = ours.recv()
            finally:
                process.kill()
                process.join()
        assert failure is None, failure
        return result

    def _is_ready(self) -> bool:
        from obstore.exceptions import BaseError
        from obstore.store import S3Store

        # The filer needs no signature, and a folder there is a bucket.
        filer = http.client.HTTPConnection(self.host.address, _FILER_PORT, PATIENCE_S)
        try:
            filer.request("POST", f"/buckets/{BUCKET}/")
            filer.getresponse()
            options = {"client_options": {"allow_http": True}, "retry_config": {"max_retries": 0}}
            bucket = S3Store(BUCKET, **options)
            for _ in range(2):  # A new server takes one write, and then none for 15 s.
                bucket.put("ready", bytes(1 << 16))
            bucket.delete("ready")
        except (OSError, BaseError):
            return False
        return True
