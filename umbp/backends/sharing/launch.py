# SPDX-License-Identifier: Apache-2.0
"""Starts a server for an engine. It runs this module, and ends after the last engine.

All ranks that find no server start one, and the first to lock the address wins. So no engine holds
a lock that others wait for. A server closes its standard output when some server listens, or writes
there why it cannot.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import msgspec

from umbp.backends.host.servers import detached, log_tail, open_log, python_environment
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.served import CLOSE_S
from umbp.backends.sharing.server import AddressTaken, PoolServer, logging_to_stderr
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import BackendUnavailable, ConfigError
from umbp.utils.text import one_line

_CLAIM_S: Final = 2 * CLOSE_S
"""How long a new server tries to get the address. The last one keeps it while it writes to disk."""

_START_S: Final = 120.0
_RETRY_S: Final = 0.05
_LISTENS: Final = "listens"


def start_server(address: Address, settings: PoolSettings, epoch_path: Path) -> None:
    """Starts a server in the background, and returns once some server has listened at the address.

    Raises ``ConfigError`` if none can, and ``BackendUnavailable`` if another one is in the way.
    """
    address.make_private()
    command = [
        sys.executable,
        "-m",
        __name__,
        str(address.path),
        msgspec.json.encode(settings).decode(),
        str(epoch_path),
    ]
    with open_log(address.beside("log")) as log:
        try:
            said = subprocess.run(
                detached(command),
                env=python_environment(),
                cwd="/",  # The server must not keep a volume busy.
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
                timeout=_START_S,
                check=False,
                text=True,
            ).stdout
        except subprocess.TimeoutExpired:
            said = ""
    # A ``sitecustomize`` may have printed something, too.
    kind, _, text = said.strip().rpartition("\n")[2].partition(": ")
    if kind == AddressTaken.__name__:
        raise BackendUnavailable(text)
    if kind == ConfigError.__name__:
        raise ConfigError(text)
    if kind != _LISTENS:
        raise ConfigError(f"no server has started at {address}{log_tail(address.beside('log'))}")


def _open(address: Address, settings: PoolSettings, epoch_path: Path) -> PoolServer | None:
    """Opens a server at the address, or returns None if another server listens there."""
    give_up_s = time.monotonic() + _CLAIM_S
    while address.listener() is None:
        try:
            return PoolServer(address, settings, outlives_engines=False, epoch_path=epoch_path)
        except AddressTaken:
            if time.monotonic() > give_up_s:
                raise
        time.sleep(_RETRY_S)
    return None


def _say(line: str) -> None:
    with contextlib.suppress(OSError):  # The engine may have been killed, and others wait.
        os.write(sys.stdout.fileno(), f"\n{one_line(line)}\n".encode())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())


@logging_to_stderr()
def _main(path: str, settings: str, epoch_path: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        own = msgspec.json.decode(settings, type=PoolSettings)
        server = _open(Address(Path(path)), own, Path(epoch_path))
    except ConfigError as error:
        kind = AddressTaken if isinstance(error, AddressTaken) else ConfigError
        _say(f"{kind.__name__}: {error}")
        return
    _say(_LISTENS)
    if server is not None:
        try:
            server.run()
        finally:
            # When a container stops, the signal comes while the disk gets its last blocks.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            server.close()


if __name__ == "__main__":
    _main(*sys.argv[1:])
