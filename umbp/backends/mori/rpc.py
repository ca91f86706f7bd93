# SPDX-License-Identifier: Apache-2.0
"""Calls that MORI's servers answer, but that MORI's Python client does not offer with a timeout.

None moves KV. Source of names and field numbers: the ``.proto`` files of MORI 1.2.4.
"""

import functools
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from umbp.backends.mori.library import MESSAGE_BYTES
from umbp.errors import BackendUnavailable

TIMEOUT_S: Final = 2.0

_MESSAGES: Final = """
name: "umbp_calls.proto" syntax: "proto3"
message_type { name: "Client" field { name: "id" number: 1 type: TYPE_STRING } }
message_type { name: "Key" field { name: "key" number: 1 type: TYPE_STRING } }
message_type { name: "Resolved" field { name: "found" number: 1 type: TYPE_BOOL } }
message_type {
  name: "Keys"
  field { name: "keys" number: 1 type: TYPE_STRING label: LABEL_REPEATED }
}
message_type {
  name: "Eviction"
  field { name: "key" number: 1 type: TYPE_STRING }
  field { name: "bytes_freed" number: 2 type: TYPE_UINT64 }
}
message_type {
  name: "Evictions"
  field { name: "all" number: 1 type: TYPE_MESSAGE type_name: ".Eviction" label: LABEL_REPEATED }
}
message_type {
  name: "Node"
  field { name: "id" number: 1 type: TYPE_STRING }
  field { name: "address" number: 2 type: TYPE_STRING }
}
message_type {
  name: "Mark"
  field { name: "node_id" number: 1 type: TYPE_STRING }
  field { name: "keys" number: 2 type: TYPE_STRING label: LABEL_REPEATED }
  field { name: "tier" number: 3 type: TYPE_UINT32 }
}
message_type { name: "Match" field { name: "node_id" number: 1 type: TYPE_STRING } }
message_type {
  name: "Matches"
  field { name: "all" number: 1 type: TYPE_MESSAGE type_name: ".Match" label: LABEL_REPEATED }
}
message_type {
  name: "RouteQuestion"
  field { name: "node_id" number: 1 type: TYPE_STRING }
  field { name: "keys" number: 2 type: TYPE_STRING label: LABEL_REPEATED }
  field { name: "excluded" number: 3 type: TYPE_STRING label: LABEL_REPEATED }
}
message_type {
  name: "Routes"
  field { name: "nodes" number: 1 type: TYPE_MESSAGE type_name: ".Node" label: LABEL_REPEATED }
  field { name: "node_numbers" number: 2 type: TYPE_UINT32 label: LABEL_REPEATED }
}
"""

_DRAM_TIER: Final = 2

_SETTINGS: Final = {
    # gRPC has one proxy for names and one for addresses.
    "grpc.enable_http_proxy": 0,
    "grpc.address_http_proxy_enabled_addresses": "",
    "grpc.max_receive_message_length": MESSAGE_BYTES,
    "grpc.max_reconnect_backoff_ms": 2000,
}


class Node(NamedTuple):
    """The identity of a node, and the address of its peer service."""

    id: str
    address: str


class RpcChannel:
    """A gRPC connection. Its calls raise ``BackendUnavailable`` after ``TIMEOUT_S``."""

    def __init__(self, address: str) -> None:
        try:
            import grpc

            self._types = _message_types()
        except ImportError as error:
            raise BackendUnavailable(f"{error}: pip install grpcio protobuf") from error
        self._address = address
        self._failure: type[Exception] = grpc.RpcError
        self._channel = grpc.insecure_channel(address, tuple(_SETTINGS.items()))

    def release(self, client_id: str) -> None:
        """Makes a standalone server unmap all memory of a client."""
        self._call("UMBPStandalone/DeregisterMemory", self._types["Client"](id=client_id))

    def route(
        self, node_id: str, names: Sequence[str], excluded: Sequence[str]
    ) -> list[Node | None]:
        """Asks a master for one node that has each object, or None. This counts as a use.

        ``node_id`` is the asking node. The master names no node whose id is in ``excluded``.
        """
        question = self._types["RouteQuestion"](node_id=node_id, keys=names, excluded=excluded)
        routes = self._types["Routes"].FromString(self._call("UMBPMaster/BatchRouteGet", question))
        nodes = [None, *(Node(node.id, node.address) for node in routes.nodes)]
        return [nodes[number] for number in routes.node_numbers]

    def unregister(self, node_id: str) -> None:
        """Makes a master forget a node and its objects."""
        self._call("UMBPMaster/UnregisterClient", self._types["Client"](id=node_id))

    def keep_alive(self, node_id: str) -> None:
        """Sends an empty heartbeat for a node, so that the master does not drop it."""
        self._call("UMBPMaster/Heartbeat", self._types["Client"](id=node_id))

    def add_marker(self, node_id: str) -> None:
        """Adds a marker that has the name of its node."""
        self.add_markers(node_id, [node_id])

    def add_markers(self, node_id: str, names: Sequence[str]) -> None:
        """Adds names to the master's index of external KV, if their node counts as alive.

        The master drops these *markers* together with the node's objects.
        """
        markers = self._types["Mark"](node_id=node_id, keys=names, tier=_DRAM_TIER)
        self._call("UMBPMaster/ReportExternalKvBlocks", markers)

    def has_marker(self, name: str) -> bool:
        return bool(self.marked_nodes(name))

    def marked_nodes(self, name: str) -> list[str]:
        """Returns the ids of the nodes that have a marker."""
        answer = self._call("UMBPMaster/MatchExternalKv", self._types["Key"](key=name))
        return [one.node_id for one in self._types["Matches"].FromString(answer).all]

    def holds(self, name: str) -> bool:
        """Asks a node's peer service whether it has an object. This begins a read lease."""
        answer = self._call("UMBPPeer/ResolveKey", self._types["Key"](key=name))
        return bool(self._types["Resolved"].FromString(answer).found)

    def evict(self, names: Sequence[str]) -> set[str]:
        """Asks a node to evict objects, and returns the evicted ones: none under a read lease."""
        answer = self._call("UMBPPeer/EvictKey", self._types["Keys"](keys=names))
        evictions = self._types["Evictions"].FromString(answer).all
        return {one.key for one in evictions if one.bytes_freed}

    def close(self) -> None:
        self._channel.close()

    def _call(self, method: str, message: Any) -> bytes:
        call = self._channel.unary_unary(f"/umbp.{method}")
        try:
            return bytes(call(message.SerializeToString(), timeout=TIMEOUT_S))
        except self._failure as error:
            raise BackendUnavailable(f"{self._address} did not answer {method}") from error


@functools.cache
def _message_types() -> dict[str, Any]:
    from google.protobuf import descriptor_pb2, message_factory, text_format

    described = text_format.Parse(_MESSAGES, descriptor_pb2.FileDescriptorProto())
    return dict(message_factory.GetMessages([described]))
