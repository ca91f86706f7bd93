# SPDX-License-Identifier: Apache-2.0
"""What tests add to the workers of a ``vllm serve`` on several hosts."""

from served_plugins import WorkerCalls, keeping_kv
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator

from umbp.backends.lookup.server import SERVERS

# On a CPU, vLLM would pass tensors through shared memory, even between hosts. This picks Gloo.
CpuCommunicator._all_group_ranks_share_shm_group_name = lambda _: False


@keeping_kv
class HostCalls(WorkerCalls):
    def empty_groups(self):
        groups = self.model_runner.kv_cache_config.kv_cache_groups
        return [index for index, group in enumerate(groups) if not group.layer_names]

    def lookup_ports(self):
        return [one._guard.port.url for one in SERVERS.values() if one._guard]
