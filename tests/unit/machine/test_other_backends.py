# SPDX-License-Identifier: Apache-2.0
"""A backend of another package gets the checks of umbp's own, by giving its footprint."""

import attrs
import pytest
from doctor_findings import look
from fake_host import GIB, healthy_host
from numa_hosts import set_container_limit, use

from umbp.backends.base import Backend, Footprint, HostSite
from umbp.connector.start.config import ConnectorOptions, check_backend
from umbp.doctor.plan import Checked, read_plan
from umbp.errors import ConfigError
from umbp.machine.finding import Level


class Silent(Backend):
    api = 2

    @classmethod
    def open_worker(cls, options, site):
        raise NotImplementedError


class Telling(Silent):
    @classmethod
    def footprint(cls, options, site):
        return Footprint(site, options * site.engine_count, "room_bytes", site.pool_share)


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Has 32 GiB available."""
    return use(healthy_host(tmp_path), monkeypatch)


def ask_doctor(host, backend, size_bytes, engines=1):
    plan = read_plan({}, dp_size=engines)
    checked = Checked(ConnectorOptions(), backend, size_bytes)
    return look("host memory", host, attrs.evolve(plan, checked=checked))


def test_the_engine_and_the_doctor_refuse_its_pool_in_the_same_words(host):
    with pytest.raises(ConfigError) as error:
        check_backend(Telling, 20 * GIB, HostSite(rank_count=1, engine_count=2))
    assert str(error.value) == (
        "option room_bytes is 20 GiB, but 32 GiB are available; set it to at most 12 GiB"
    )
    assert str(ask_doctor(host, Telling, 20 * GIB, 2)) == str(error.value)
    check_backend(Telling, 20 * GIB, HostSite(rank_count=1))
    assert ask_doctor(host, Telling, 20 * GIB).level is Level.OK


def test_a_backend_that_does_not_say_is_never_refused(host, caplog):
    set_container_limit(host, 1)
    check_backend(Silent, 20 * GIB, HostSite(rank_count=1))
    assert not caplog.text
    assert ask_doctor(host, Silent, 20 * GIB).level is Level.SKIP
