# SPDX-License-Identifier: Apache-2.0
"""What engines of backend ``shared`` may restore while the volume of their epoch file is sick."""

from types import SimpleNamespace

import numpy as np
import pytest
from shared_rig import Host
from volumes import file_calls, stalled

from umbp.backends.base import LookupAnswer
from umbp.backends.shared import SharedPoolBackend
from umbp.connector.identity import epoch_watch

IN_MEMORY_AND_ON_DISK = LookupAnswer(
    1, (np.array([True, True]),), from_disk=(np.array([False, True]),)
)


@pytest.fixture
def host():
    with Host() as host:
        yield host


def engine(options):
    config = SimpleNamespace(backend=SharedPoolBackend, backend_options=options)
    return epoch_watch.open_epoch(config, bytes(16))


def found_during_a_fault(watch, path):
    with stalled(path, OSError("broken")):
        watch.read_again().result()
        with file_calls() as calls:
            present = watch.screened(IN_MEMORY_AND_ON_DISK).present
    assert not calls
    return present and present[0].tolist()


def test_a_sick_disk_hides_nothing_because_engines_follow_the_file_beside_the_socket(host):
    watch = engine(host.options(**host.disk()))
    assert found_during_a_fault(watch, host.folder / "disk") == [True, True]


def test_nothing_hits_while_the_file_beside_the_socket_fails(host):
    assert found_during_a_fault(engine(host.options()), host.folder) is None
