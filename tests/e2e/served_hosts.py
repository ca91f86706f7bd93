# SPDX-License-Identifier: Apache-2.0
"""One ``vllm serve`` on two test hosts.

Both get the same flags. But each has its own network and boot id, and its own files in ``/dev/shm``
(the sockets) and in ``$FOLDER/own`` (the disk).
"""

import contextlib
import sys
import uuid

from network import Network
from served import Server, stop

OWN_DISK = {"disk_path": "$FOLDER/own/disk", "disk_capacity_bytes": "1GiB"}

_MOUNT_AND_RUN = """
mount --bind "$1" "$2"
mount --bind "$1/boot_id" /proc/sys/kernel/random/boot_id
mount -t tmpfs tmpfs /dev/shm
shift 2
exec "$@"
"""
# vLLM would spawn its processes, so that each start would import it five times instead of twice.
_FORKING_VLLM = """
import vllm.envs
from vllm.entrypoints.cli.main import main
vllm.envs.VLLM_WORKER_MULTIPROC_METHOD = "fork"
main()
"""


class ServerOnHosts(Server):
    """Its scheduler and its clients are on the first host."""

    def __init__(self, row, folder, network):
        super().__init__(row, folder)
        self.network = network
        self._follower = None

    def start(self, changed_flags=()):
        flags = {
            "nnodes": 2,
            "master-addr": self.network.hosts[0].address,
            "worker-extension-cls": "served_host_plugins.HostCalls",
        }
        super().start(flags | dict(changed_flags))

    def _launch(self, command, variables):
        command = [sys.executable, "-c", _FORKING_VLLM, *command[command.index("serve") :]]
        self._follower = self._launch_on(1, [*command, "--headless"], variables)
        return self._launch_on(0, command, variables)

    def _launch_on(self, node, command, variables):
        host, files, own = (
            self.network.hosts[node],
            self.folder / f"host{node}",
            self.folder / "own",
        )
        for folder in (files, own):
            folder.mkdir(exist_ok=True)
        (files / "boot_id").write_text(f"{uuid.uuid4()}\n")
        apart = ["unshare", "--mount", "sh", "-ec", _MOUNT_AND_RUN, "sh", files, own]
        of_host = {
            "GLOO_SOCKET_IFNAME": host.interface,
            "VLLM_HOST_IP": host.address,
            "VLLM_RPC_BASE_PATH": "/dev/shm",
        }
        with host.entered():
            return super()._launch([*apart, *command, f"--node-rank={node}"], variables | of_host)

    def close(self):
        follower, self._follower = self._follower, None
        try:
            super().close()
        finally:
            if follower is not None:
                stop(follower)


@contextlib.contextmanager
def running_on_hosts(row, folder):
    """Starts the server. Inside the ``with`` block, this thread is on the first host."""
    with (
        Network(2) as network,
        network.hosts[0].entered(),
        contextlib.closing(ServerOnHosts(row, folder, network)) as server,
    ):
        server.start()
        yield server
