# SPDX-License-Identifier: Apache-2.0
"""Finds the address at which vLLM's processes on other hosts reach a worker."""

import sys


def host_address() -> str:
    """Returns this host's address. vLLM says "0.0.0.0" if it finds none."""
    from vllm import envs
    from vllm.utils.network_utils import get_ip

    ray = sys.modules.get("ray")
    # vLLM's workers under Ray use Ray's address. That of the default route may be an outside one.
    if not envs.VLLM_HOST_IP and ray is not None and ray.is_initialized():
        return str(ray.util.get_node_ip_address())
    return str(get_ip())
