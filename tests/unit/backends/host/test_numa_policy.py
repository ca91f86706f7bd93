# SPDX-License-Identifier: Apache-2.0
"""A pool opens under a seccomp filter that refuses NUMA policies, as Docker's does."""

import ctypes
import ctypes.util
import errno
import os
import platform
import struct
from pathlib import Path

import pytest

from umbp.backends.host.buffer import open_buffer
from umbp.machine import numa_policy
from umbp.utils.threads import DaemonExecutor

CALLS = {
    "x86_64": {"mbind": 237, "set_mempolicy": 238},
    "aarch64": {"mbind": 235, "set_mempolicy": 237},
}.get(platform.machine())

pytestmark = pytest.mark.skipif(
    not (CALLS and ctypes.util.find_library("numa")) or bool(numa_policy.refusal()),
    reason="this host has no NUMA policies",
)


def refusing(call, number, work):
    """Runs ``work`` on a thread whose system call fails. The filter ends with that thread."""

    def run():
        load_number, if_equal, answer, fail, allow = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
        rows = [
            (load_number, 0, 0, 0),
            (if_equal, 0, 1, CALLS[call]),
            (answer, 0, 0, fail | number),
            (answer, 0, 0, allow),
        ]
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in rows))
        program = struct.pack("HP", len(rows), ctypes.addressof(code))
        prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
        assert not prctl(38, word(1), word(0), word(0), word(0))  # PR_SET_NO_NEW_PRIVS
        assert not prctl(22, word(2), program, word(0), word(0))  # PR_SET_SECCOMP
        return work()

    with DaemonExecutor(1, "filtered") as thread:
        return thread.submit(run).result()


@pytest.mark.parametrize("call", ["mbind", "set_mempolicy"])
@pytest.mark.parametrize("number", [errno.EPERM, errno.ENOSYS])
def test_the_trial_finds_each_refused_call(call, number):
    reason, cure = refusing(call, number, numa_policy.refusal)
    assert os.strerror(number) in reason
    assert "SYS_NICE" in cure


def test_the_trial_leaves_the_policy_of_its_caller():
    def policy():
        return Path("/proc/thread-self/numa_maps").read_text().split()[1]

    def work():
        return numa_policy.prefer(0), numa_policy.refusal(), policy()

    with DaemonExecutor(1, "preferring") as thread:
        assert thread.submit(work).result() == (None, None, "prefer:0")


@pytest.mark.parametrize("number", [errno.EPERM, errno.ENOSYS])
def test_a_pool_opens_without_its_node(caplog, number):
    pool = refusing("mbind", number, lambda: open_buffer(1 << 20, numa_node=0, prefault=True))
    assert len(pool) == 1 << 20
    assert "option numa_node is 0, but has no effect" in caplog.text
