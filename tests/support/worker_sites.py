# SPDX-License-Identifier: Apache-2.0
"""A worker on a CPU."""

from umbp.backends.base import (
    WorkerSite,
)

PATIENCE_S = 30.0

SITE = WorkerSite(
    rank=0,
    rank_count=1,
    device_type="cpu",
    device_index=None,
    instance="test",
    transfer_timeout_ms=int(PATIENCE_S * 1000),
)
