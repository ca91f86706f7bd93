# SPDX-License-Identifier: Apache-2.0
"""A server that the user has started: umbp finds its size, takes it from an option, or warns."""

import os
import subprocess
import time
from types import SimpleNamespace

import attrs
import peer_calls
import pytest
from peer_calls import OBJECT_BYTES
from peers import PATIENCE_S, SHARING
from waiting import until

from umbp.backends import standalone
from umbp.backends.mori.library import load_mori, server_binary
from umbp.backends.mori.server import facts
from umbp.backends.mori.server.address import ServerAddress, parse_address
from umbp.backends.mori.server.facts import ServerFacts
from umbp.backends.mori.server.options import StandaloneOptions
from umbp.backends.mori.server.process import remove_sockets, wait_until_listening
from umbp.backends.standalone import StandaloneBackend
from umbp.doctor import network

MIB, GIB = 1 << 20, 1 << 30
USUAL = {
    "DRAM_PREFAULT": 0,
    "DRAM_READ_LEASE_MS": 500,
    "EMBEDDED_DRAM_PAGE_SIZE": 65600,
    "SSD_ENABLED": 0,
    "STANDALONE_METRICS_PORT": 0,
}


@pytest.fixture
def name():
    return "s.grpc.sock"


@pytest.fixture
def address(folder, name):
    return parse_address(f"unix://{folder}/0/{name}")


@pytest.fixture
def by_hand(address):
    """Starts MORI's program with these variables, in place of the last one."""
    started = []

    def end():
        while started:
            started[-1].kill()
            started.pop().wait()

    def start(**variables):
        end()
        load_mori()
        address.make_private()
        remove_sockets(address)
        own = {f"UMBP_{name}": str(value) for name, value in (USUAL | variables).items()}
        command = [server_binary(facts.PROGRAM), str(address)]
        started.append(subprocess.Popen(command, env=os.environ | SHARING | own))
        wait_until_listening(address, time.monotonic() + PATIENCE_S)

    yield start
    end()


def open_pool(options, is_visible=True, ranks=1):
    """The kernel gives 0 for the id of a process in another container."""
    if not is_visible:
        listener = ServerAddress.listener
        ServerAddress.listener = lambda address: listener(address) and 0
    peer_calls.keep_lookup(None)
    site = attrs.evolve(peer_calls.site(), rank_count=ranks)
    peer_calls.keep_pool(StandaloneBackend.open_worker(StandaloneOptions(**options), site))


def sizes_and_warnings():
    pool = peer_calls.pool()
    peer_calls.until_done("store", {"a": 0})
    sizes = {pool.stats().capacity_bytes, StandaloneBackend.restorable_bytes(pool._options, 1)}
    return sizes, peer_calls.log_lines(standalone.logger.name)


@pytest.mark.parametrize(
    ("is_visible", "given", "size", "warning"),
    [
        (True, None, 48 * MIB, ""),
        (True, 48 * MIB, 48 * MIB, ""),
        (True, GIB, 48 * MIB, "option capacity_bytes is 1 GiB, but the server"),
        (False, 48 * MIB, 48 * MIB, ""),
        (False, None, 0, "is unknown"),
    ],
)
def test_the_size_is_found_or_given(by_hand, address, peer, is_visible, given, size, warning):
    by_hand(DRAM_CAPACITY=48 * MIB)
    peer.run(open_pool, {"address": str(address), "capacity_bytes": given}, is_visible)
    sizes, lines = peer.run(sizes_and_warnings)
    assert sizes == {size}
    assert [warning in line for line in lines] == [True] * bool(warning)


@pytest.mark.parametrize("is_visible", [True, False])
def test_the_size_follows_a_server_that_replaces_one_of_umbp(server, by_hand, peer, is_visible):
    if not is_visible:
        ServerFacts.bind(server.address)  # As `umbp serve` does since 0.14.
    peer.run(open_pool, server.options, is_visible)
    assert peer.run(sizes_and_warnings) == ({64 * MIB}, [])
    server.kill()
    by_hand(DRAM_CAPACITY=48 * MIB)
    sizes, lines = peer.run(sizes_and_warnings)
    assert (sizes, len(lines)) == (({48 * MIB}, 0) if is_visible else ({0}, 1))


@pytest.mark.parametrize("is_visible", [True, False])
def test_refreshes_keep_the_end_of_a_prompt_of_several_gib(by_hand, address, peer, is_visible):
    """With 2,048 ranks, the prompt's 16 blocks count as 2 GiB. The pool evicts at 40 blocks."""
    share = OBJECT_BYTES / (8 * GIB)
    marks = {"DRAM_HIGH_WM": f"{39.5 * share:.9f}", "DRAM_LOW_WM": f"{36.5 * share:.9f}"}
    by_hand(DRAM_CAPACITY=8 * GIB, DRAM_HOST_REGISTER=0, DRAM_READ_LEASE_MS=1000, **marks)
    options = {"address": str(address), "capacity_bytes": None if is_visible else 8 * GIB}
    peer.run(open_pool, options, is_visible, 2048)
    used, older, new = ({f"{name}{at}": at for at in range(16)} for name in "uon")
    peer.run(peer_calls.store, used)
    peer.run(peer_calls.store, older)
    peer.run(peer_calls.refresh, used)
    peer.run(peer_calls.store, new)
    until(lambda: len(peer.run(peer_calls.held, older)) < 16)
    assert peer.run(peer_calls.held, used) == list(used)


@pytest.mark.parametrize("name", ["pool.sock", "pool"])
def test_a_socket_with_any_name_works(by_hand, address, peer):
    by_hand(DRAM_CAPACITY=48 * MIB)
    peer.run(open_pool, {"address": str(address)})
    assert all(file.is_socket() for file in address.socket_files)
    assert peer.run(sizes_and_warnings) == ({48 * MIB}, [])


def test_a_server_without_a_size_has_moris_default(by_hand, address):
    by_hand(DRAM_HOST_REGISTER=0)
    with open(f"/proc/{address.listener()}/maps") as lines:
        bounds = [line.split()[0].split("-") for line in lines]
    largest = max(int(end, 16) - int(begin, 16) for begin, end in bounds)
    assert ServerFacts.read(address).capacity_bytes == pytest.approx(largest, rel=0.05)


@pytest.mark.parametrize(
    ("variables", "level", "words"),
    [
        ({}, "warn", "UMBP_DRAM_HIGH_WM=0.9 UMBP_DRAM_LOW_WM=0.8"),
        ({"DRAM_HIGH_WM": 0.6, "DRAM_LOW_WM": 0.5}, "ok", ""),
    ],
)
def test_the_doctor_names_the_size_and_default_watermarks(
    by_hand, address, variables, level, words
):
    by_hand(DRAM_CAPACITY=48 * MIB, **variables)
    options = StandaloneOptions(address=str(address))
    works = SimpleNamespace(backend=StandaloneBackend, backend_options=options)
    finding = network.server(None, SimpleNamespace(works=works))
    assert finding.level.value == level
    assert "with a pool of 48 MiB" in finding.what
    assert words in finding.advice
