# SPDX-License-Identifier: Apache-2.0
"""What ``umbp size`` says about the speed of a disk."""

from collections.abc import Iterator
from typing import Final

from umbp.doctor.paying_rate import SPEED_FLAG, PayingRate
from umbp.options import format_size
from umbp.sizing.forecast import Forecast

READ_FLAG: Final = "--disk-read-bytes-per-second"


class DiskRates:
    """Compares the rates of the busiest disk with its work, behind a pool of ``pool_bytes``."""

    def __init__(self, forecast: Forecast, pays: PayingRate, pool_bytes: int) -> None:
        self._speed, self._span_s = forecast.deployment.disk_limits, forecast.log.span_s
        self._pays, self._pool_bytes = pays, pool_bytes
        hits = forecast.hits(pool_bytes)
        self._read_bytes = forecast.read_bytes(hits.from_disk + hits.left_on_disk)
        self._written_bytes = forecast.written_bytes

    def warnings(self) -> Iterator[str]:
        speed, span_s = self._speed, self._span_s
        read, write = speed.read_bytes_per_s, speed.write_bytes_per_s
        if read and read < self._pays.bytes_per_s:
            yield f"the disk reads {format_size(read)}/s, and pays only from {self._pays}; " + (
                "the result counts no restore from it, because an engine then computes what it "
                "has not read while the request waited; use a faster disk, or a larger pool"
                if speed.is_skipped
                else "with disk_restore always, its restores save GPU time, but delay the first "
                "token"
            )
        if speed.is_skipped:
            return
        if write and 0 < span_s < self._written_bytes / write:
            yield self._falls_behind("writing", self._written_bytes / write) + (
                "; raise disk_write_bytes_per_s if the disk is faster"
            )
        if read and 0 < span_s < self._read_bytes / read:
            yield self._falls_behind("reading", self._read_bytes / read) + (
                "; use a faster disk, or a larger pool"
            )

    def _falls_behind(self, work: str, seconds: float) -> str:
        return (
            f"the disk falls behind: the log covers at most {self._span_s:,.0f} s, and {work} "
            f"takes {seconds:,.0f} s, so the result counts only that share of its restores"
        )

    def advice(self) -> Iterator[str]:
        speed, pays = self._speed, self._pays
        read, write = speed.read_bytes_per_s, speed.write_bytes_per_s
        missing = [READ_FLAG] * (not read) + [SPEED_FLAG] * bool(pays.assumed)
        slower = "A slower one saves little." if speed.least_bytes_per_s else ""
        parts = (
            f"A disk pays if it reads at least {pays}.",
            "" if read else slower,
            f"To judge yours, give {' and '.join(missing)}." * bool(missing),
        )
        yield " ".join(filter(None, parts))
        if speed.is_skipped or not write:
            return
        rate = read or pays.bytes_per_s
        reads = (
            f" Behind a pool of {format_size(self._pool_bytes)}, it must read "
            f"{format_size(self._read_bytes)}, which takes {self._read_bytes / rate:,.0f} s at "
            f"{format_size(rate)}/s."
        )
        yield (
            f"The disk must write {format_size(self._written_bytes)}, which takes "
            f"{self._written_bytes / write:,.0f} s at disk_write_bytes_per_s."
            + reads
            * bool(self._read_bytes)
        )
        yield (
            f"The result assumes that the log covers {self._span_s:,.0f} s. If its numbers are not "
            "seconds, give their unit: --time-format ms."
            if self._span_s
            else "The log has no times. If it covers less time, the disk restores less."
        )
