# SPDX-License-Identifier: Apache-2.0
"""Delays and drops frames between a host and the bridge.

Linux can do this with ``netem``, but not every kernel includes it. Instead, the frames pass through
this process, between two TAP devices.
"""

import collections
import contextlib
import fcntl
import os
import random
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from network import Host, Network

_TUNSETIFF: Final = 0x400454CA
_IFF_TAP_NO_PI: Final = 0x1002
"""Source: linux/if_tun.h."""
_FRAME_BYTES_MAX: Final = 2048


@contextlib.contextmanager
def bad_wire(
    network: Network,
    host: Host,
    *,
    delay_s: float = 0,
    jitter_s: float = 0,
    loss: float = 0,
    tcp_port: int | None = None,
) -> Iterator[None]:
    """Delays and drops frames of a host inside the ``with`` block. Connections stay open.

    Args:
        network: The network of the host.
        host: The host.
        delay_s: Delay of each frame, in each direction.
        jitter_s: How much the delay varies. Frames stay in order.
        loss: Share of the frames to drop.
        tcp_port: Only frames to and from this port suffer. The others overtake them.
    """
    hub = network.hub
    port = network.port_of(host)
    with hub.entered():
        ends = [_open_tap("near"), _open_tap("far")]
    stopping, stop = os.pipe()

    def delay() -> float | None:
        return None if random.random() < loss else random.gauss(delay_s, jitter_s / 2)

    relay = threading.Thread(target=_relay, args=(ends, stopping, delay, tcp_port), daemon=True)
    relay.start()
    hub.run("ip", "link", "add", "aside", "type", "bridge")
    for device, bridge in ((port, "aside"), ("near", "aside"), ("far", "bridge")):
        hub.run("ip", "link", "set", device, "master", bridge, "up")
    hub.run("ip", "link", "set", "aside", "up")
    try:
        yield
    finally:
        hub.run("ip", "link", "set", port, "master", "bridge")
        hub.run("ip", "link", "delete", "aside")
        os.close(stop)
        relay.join()
        for end in (*ends, stopping):
            os.close(end)


def _open_tap(name: str) -> int:
    """Makes a device that ends with the descriptor."""
    end = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH", name.encode(), _IFF_TAP_NO_PI))
    return end


def _tcp_ports(frame: bytes) -> tuple[int, ...]:
    """Returns source and destination of an Ethernet frame with TCP over IPv4. Source: RFC 791."""
    if frame[12:14] != b"\x08\x00" or frame[23] != socket.IPPROTO_TCP:
        return ()
    return struct.unpack_from("!HH", frame, 14 + 4 * (frame[14] & 15))


def _relay(
    ends: list[int], stopping: int, delay: Callable[[], float | None], tcp_port: int | None
) -> None:
    """Moves frames between two devices until ``stopping`` is closed at its other end."""
    waiting: dict[int, collections.deque[tuple[float, bytes]]] = {
        end: collections.deque() for end in ends
    }
    other = {ends[0]: ends[1], ends[1]: ends[0]}
    while True:
        now_s = time.monotonic()
        for end, frames in waiting.items():
            while frames and frames[0][0] <= now_s:
                with contextlib.suppress(OSError):  # The device is not up yet.
                    os.write(end, frames.popleft()[1])
        due_s = min((frames[0][0] for frames in waiting.values() if frames), default=now_s + 1)
        readable, _, _ = select.select([*ends, stopping], [], [], max(0, due_s - now_s))
        if stopping in readable:
            return
        for end in readable:
            frame = os.read(end, _FRAME_BYTES_MAX)
            frames = waiting[other[end]]
            if tcp_port is not None and tcp_port not in _tcp_ports(frame):
                with contextlib.suppress(OSError):
                    os.write(other[end], frame)
            elif (later_s := delay()) is not None:
                earliest_s = frames[-1][0] if frames else 0.0
                frames.append((max(earliest_s, time.monotonic() + later_s), frame))
