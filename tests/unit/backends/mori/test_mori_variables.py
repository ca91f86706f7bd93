# SPDX-License-Identifier: Apache-2.0
"""The variables that umbp passes on to MORI's programs, or sets for a node. Needs no MORI."""

import os
from unittest import mock

import pytest

from umbp.backends.mori.master.address import MasterAddress
from umbp.backends.mori.master.index_size import allow_for_index
from umbp.backends.mori.master.process import MasterSettings, master_environment
from umbp.backends.mori.proxy import bypass_proxy
from umbp.backends.mori.server.address import parse_address
from umbp.backends.mori.server.process import ServerSettings, server_environment

PROXY = "http://proxy.invalid:3128"


def of_master(inherited):
    return master_environment(MasterSettings(address=MasterAddress("127.0.0.1", 1)), inherited, [])


def of_server(inherited):
    address = parse_address("unix:///run/umbp/s.grpc.sock")
    settings = ServerSettings(address=address, capacity_bytes=1 << 20, read_lease_ms=5000)
    return server_environment(settings, inherited, [])


@pytest.fixture(autouse=True)
def empty_environment():
    with mock.patch.dict(os.environ, clear=True):
        yield


@pytest.mark.parametrize("environment", [of_master, of_server])
class TestPrograms:
    def test_unknown_variables_are_left_out_and_named_without_values(self, environment, caplog):
        unknown = ["MORI_OF_A_LATER_RELEASE", "UMBP_METADATA_BACKEND", "UMBP_REDIS_PASSWORD"]
        assert environment(dict.fromkeys(unknown, "secret")) == environment({})
        (line,) = caplog.messages
        assert f"does not inherit {', '.join(unknown)}, because" in line
        assert "secret" not in line

    def test_a_variable_that_a_setting_overrides_is_named(self, environment, caplog):
        inherited = {"UMBP_DRAM_CAPACITY": "1", "UMBP_HEARTBEAT_TTL_SEC": "1"}
        assert environment(inherited) == environment({})
        assert ", ".join(inherited) in caplog.text

    def test_what_a_manual_has_recommended_is_passed_on(self, environment, caplog):
        kept = {
            "HIP_VISIBLE_DEVICES": "1",
            "MORI_IO_QP_TIMEOUT": "17",
            "MORI_UMBP_LOG_LEVEL": "info",
            "UMBP_DRAM_GATHER_KERNEL": "0",
            "UMBP_DRAM_READ_LEASE_MS": "5000",
            "UMBP_HIP_CUDA_RUNTIME": "/opt/libcudart.so",
            "UMBP_HIP_CUDA_TRACE": "1",
            "UMBP_HIP_HOST_DEVICES": "1",
            "UMBP_ROUTE_PUT_NODE_AFFINITY": "local",
        }
        for_engines = {"UMBP_ALLOW_ANY_VLLM": "1", "UMBP_HIP_HOST_REMAP": "1"}
        assert environment(kept | for_engines) == environment({}) | kept
        assert not caplog.messages

    def test_there_is_no_proxy(self, environment):
        names = ["grpc_proxy", "https_proxy", "http_proxy", "GRPC_ADDRESS_HTTP_PROXY"]
        assert environment(dict.fromkeys(names, PROXY)) == environment({})


def is_direct(host):
    return host.endswith(tuple(os.environ["no_grpc_proxy"].split(",")))  # noqa: SIM112


@pytest.mark.parametrize("variables", [{}, {"grpc_proxy": "", "http_proxy": PROXY}], ids=str)
def test_without_a_proxy_nothing_is_set(variables):
    os.environ.update(variables)
    bypass_proxy("master", "node")
    assert "no_grpc_proxy" not in os.environ


@pytest.mark.parametrize("name", ["no_proxy", "no_grpc_proxy"])
def test_a_user_s_exceptions_stay_and_other_names_use_the_proxy(name, caplog):
    os.environ.update({"http_proxy": PROXY, name: ".inside,,"})
    bypass_proxy("master", "10.0.0.1")
    once = dict(os.environ)
    bypass_proxy("master", "10.0.0.1")
    assert os.environ == once
    assert all(map(is_direct, ["master", "a.inside", "10.9.8.0", "192.168.0.255"]))
    assert not any(map(is_direct, ["traces.outside", "collector1"]))
    assert not caplog.messages


@pytest.mark.parametrize(
    "endpoint", ["10.1.2.3:4317", "grpc://10.1.2.3:4317", "http://10.1.2.3/v1"]
)
def test_only_the_address_of_the_collector_of_traces_uses_the_proxy(endpoint):
    os.environ.update(http_proxy=PROXY, OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=endpoint)
    bypass_proxy("master", "10.0.0.1")
    assert not is_direct("10.1.2.3")
    assert all(map(is_direct, ["10.1.2.4", "10.1.2.13", "10.1.12.3", "10.11.2.3"]))


@pytest.mark.parametrize(("listed", "warns"), [("", True), (".pods", False)])
def test_nodes_with_names_need_an_exception(listed, warns, caplog):
    os.environ.update(https_proxy=PROXY, no_proxy=listed)
    bypass_proxy("master", "node-1.pods")
    assert is_direct("node-1.pods")
    assert ("add their hosts to no_proxy" in caplog.text) == warns


def test_a_pool_with_too_many_objects_gets_a_warning_with_the_size_that_fits(caplog):
    allow_for_index(4 * 7_800_000, 1024, [4096, 8192], "")
    assert not caplog.messages
    allow_for_index(4 * 7_900_000, 1024, [4096, 8192], "")
    assert caplog.text.rstrip().endswith("raise --block-size, or lower its capacity to 30.1 GiB")
