# SPDX-License-Identifier: Apache-2.0
import pytest
from shared_rig import Host

from umbp.backends.sharing import address


@pytest.fixture
def host(monkeypatch):
    with Host() as host:
        # Ranks without an address find no server but those of this test.
        monkeypatch.setattr(address, "private_directory_of", lambda _: host.folder / "own")
        yield host
