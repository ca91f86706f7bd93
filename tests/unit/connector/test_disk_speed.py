# SPDX-License-Identifier: Apache-2.0
"""The log says once if the disk is slower than computing, and never blames a faster disk."""

import pytest

from umbp.connector.reporting.disk_speed import DiskSpeedWatch

TOKEN_BYTES = 1024


def warnings(caplog, starts_s, read_tokens_per_s, reading_s=1.0):
    """Runs steps of 1000 tokens, with a read before each."""
    counts = {"bytes_read_from_disk": 0, "disk_reading_us": 0}
    watch = DiskSpeedWatch(TOKEN_BYTES, lambda: counts, iter(starts_s).__next__)
    for _ in starts_s:
        counts["bytes_read_from_disk"] += int(read_tokens_per_s * reading_s * TOKEN_BYTES)
        counts["disk_reading_us"] += int(reading_s * 1e6)
        watch.note_step(1000)
    return caplog.messages


def test_a_slower_disk_is_reported_once_although_the_engine_also_idles(caplog):
    (line,) = warnings(caplog, [0, 500, *range(1000, 1020)], 800)
    assert "slower than computing: 800 tokens/s (800 KiB/s) against up to 833 tokens/s" in line


@pytest.mark.parametrize("starts_s", [range(20), [0, 0.001, *range(1, 20)]], ids=["plain", "async"])
def test_a_faster_disk_is_not_reported(caplog, starts_s):
    assert not warnings(caplog, starts_s, 1100)


def test_a_few_short_reads_are_not_judged(caplog):
    assert not warnings(caplog, range(20), 100, reading_s=0.01)
