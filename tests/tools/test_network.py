# SPDX-License-Identifier: Apache-2.0
"""The hosts that tests create."""

import pytest
from network import Host, Network, require_hosts

pytestmark = [pytest.mark.privileged, pytest.mark.mori]  # Only that profile makes hosts.


def hardware_address(host: Host) -> str:
    shown = host.run("ip", "-oneline", "link", "show", host.interface)
    return shown.partition("link/ether ")[2].split()[0]


def test_the_hub_keeps_its_hardware_address_when_a_port_comes() -> None:
    """All hosts remember this address for a while. If it changed, they would lose the hub."""
    require_hosts()
    with Network(1) as network:
        before = hardware_address(network.hub)
        lowest = ["address", "00:00:00:00:00:01"]
        network.hub.run("ip", "link", "add", "port", *lowest, "type", "veth")
        network.hub.run("ip", "link", "set", "port", "master", "bridge", "up")
        assert hardware_address(network.hub) == before
