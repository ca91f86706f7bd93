# SPDX-License-Identifier: Apache-2.0
"""If the copies of a real pool raise, requests go on, and the log has the error once."""

import pytest

from umbp.backends.copying.host import HostCopier


@pytest.mark.parametrize("kind", ["load", "store"])
def test_the_log_has_the_error_once(make_rig, monkeypatch, caplog, kind):
    copies = []

    def copy(*_):
        copies.append(kind)
        raise RuntimeError(f"an illegal memory access at {0x7F00 + len(copies):#x}")

    caplog.set_level("WARNING", logger="umbp")
    monkeypatch.setattr(HostCopier, kind, copy)
    rig = make_rig()
    for first in (100, 200, 300):
        computed = rig.serve(f"first {first}", range(first, first + 20))
        rig.forget_local()
        assert rig.serve(f"again {first}", range(first, first + 20)) == computed
    assert len(copies) >= 3
    assert not rig.errors
    assert [one.getMessage() for one in caplog.records if one.name.startswith("umbp")] == [
        f"a {kind} has failed: RuntimeError: an illegal memory access at 0x7f01 "
        "(repeats are not logged)"
    ]
