# SPDX-License-Identifier: Apache-2.0
"""When a put counts as stalled. ``tests/standalone`` stalls MORI's real server."""

import pytest

from umbp.backends.mori.server.address import ServerAddress
from umbp.backends.mori.server.stalled_puts import StalledPuts, runs_puts_alone


@pytest.mark.parametrize(
    ("looks", "ends"),
    [
        pytest.param([(18, 0), (20, 0), (22, 0)], True, id="stalled"),
        pytest.param([(16, 0), (18, 0), (20, 0), (22, None)], False, id="ends just in time"),
        pytest.param([(2, 0), (90, 0), (92, None)], False, id="the worker was paused"),
        pytest.param([(90, 0), (200, 91)], False, id="twice"),
        pytest.param([(now, now - 1) for now in range(2, 60, 2)], False, id="busy"),
    ],
)
def test_a_put_must_be_overdue_at_two_looks(tmp_path, caplog, looks, ends):
    address, now_s, begun_s = ServerAddress(tmp_path / "s.grpc.sock"), 0, None
    address.path.touch()
    puts = StalledPuts(address, lambda: begun_s, lambda: now_s)
    for now_s, begun_s in looks:  # noqa: B007 - the lambdas read them
        assert address.path.exists()
        puts.check()
    assert (not address.path.exists()) == ends == ("restart the server" in caplog.text)


def test_only_the_release_that_is_known_to_run_puts_alone_goes_unwatched():
    versions = ["1.2.4", "1.2.4.post1", "1.2.4+rocm7", "1.2.5.dev1", "1.2.5", "1.2.40", "unknown"]
    assert list(filter(runs_puts_alone, versions)) == versions[:3]
