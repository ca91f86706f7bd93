# SPDX-License-Identifier: Apache-2.0
"""A prefill and a decode engine on two hosts, each with umbp beside vLLM's ``MoRIIOConnector``.

The test plays the proxy. RDMA runs over its stand-in.
"""

import gc
import importlib.util
import itertools
import sys
import time
import types
from unittest import mock

import attrs
from engine import EngineSettings
from engine_process import Engines
from network import Network, rdma_environment

PORTS = {"http_port": 6100, "handshake_port": 6110, "notify_port": 6120}
_PATIENCE_S = 60


@attrs.frozen(kw_only=True)
class BesideMoriio(EngineSettings):
    """``moriio`` is the configuration of that connector. A decode engine lists it first."""

    moriio: dict

    def transfer_config(self):
        both = [super().transfer_config(), self.moriio]
        if self.moriio["kv_role"] == "kv_consumer":
            both.reverse()
        extra = {"connectors": both}
        return {
            "kv_connector": "MultiConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": extra,
        }


class Pair:
    """Both engines. With ``reads``, the decode engine fetches the KV after the prefill."""

    def __init__(self, folder, *, reads):
        self.reads, self._numbers = reads, itertools.count()
        self._network, self._engines = Network(2), Engines(folder, rdma_environment())
        self.prefill, self.decode = map(
            self._start, self._network.hosts, ("kv_producer", "kv_consumer")
        )

    def _start(self, host, role):
        extra = {"host_ip": host.address, "read_mode": self.reads, **PORTS}
        settings = BesideMoriio(
            backend="faulty",
            moriio={
                "kv_connector": "MoRIIOConnector",
                "kv_role": role,
                "kv_connector_extra_config": extra,
            },
            environment={"VLLM_HOST_IP": host.address},
        )
        process = self._engines.process()
        process.run(_prepare, host)
        process.start(settings, self._engines.models)
        return process

    def name(self):
        return f"transfer-{next(self._numbers)}"

    def send_to_prefill(self, tokens, name):
        route = self._route(name, self._network.hosts[1], do_remote_decode=True)
        return self.prefill.submit(tokens, max_tokens=1, extra_args={"kv_transfer_params": route})

    def send_to_decode(self, tokens, name, route=None):
        route = route or self._route(name, self._network.hosts[0], do_remote_prefill=True)
        return self.decode.submit(tokens, extra_args={"kv_transfer_params": route})

    @staticmethod
    def _route(name, peer, **leg):
        return {
            "transfer_id": name,
            "remote_engine_id": None,
            "remote_block_ids": None,
            "remote_host": peer.address,
            "remote_handshake_port": PORTS["handshake_port"],
            "remote_notify_port": PORTS["notify_port"],
            "remote_tp_size": 1,
            "remote_dp_size": 1,
            **leg,
        }

    def answer(self, tokens):
        """Returns the answers of both engines to one prompt."""
        name, route = self.name(), None
        first = self.send_to_prefill(tokens, name)
        if self.reads:
            self.prefill.finish(first)
            route = self.prefill.run(_route_in_output, first)
        second = self.send_to_decode(tokens, name, route)
        self.settle()
        return self.prefill.finish(first)[0], self.decode.finish(second)[0]

    def settle(self):
        """Steps both engines until neither has work."""
        give_up_s = time.monotonic() + _PATIENCE_S
        while self.prefill.run(_step) | self.decode.run(_step):
            assert time.monotonic() < give_up_s, "the engines do not come to rest"

    def close(self):
        self._engines.close()
        self._network.close()


def held(engine):
    """Returns how many blocks are in use, and how many of vLLM's requests are in memory."""
    from vllm.v1.request import Request

    gc.unfreeze()
    gc.collect()
    pool = engine.scheduler.kv_cache_manager.block_pool
    # umbp's copy of an ended request has no sampling parameters.
    requests = [one for one in gc.get_objects() if type(one) is Request and one.sampling_params]
    return pool.num_gpu_blocks - 1 - pool.get_num_free_blocks(), len(requests)


def _step(engine):
    engine.step()
    return engine.scheduler.has_requests()


def _route_in_output(engine, request_id):
    return engine._outputs[request_id].kv_transfer_params


def _prepare(_, host):
    """Enters the host, and adds what ``MoRIIOConnector`` expects of vLLM's build for ROCm."""
    import msgspec
    import torch

    host.enter()
    torch.cuda.Event = torch.cuda.current_stream = mock.Mock()
    if importlib.util.find_spec("msgpack") is None:
        sys.modules["msgpack"] = module = types.ModuleType("msgpack")
        module.dumps, module.loads = msgspec.msgpack.encode, msgspec.msgpack.decode
        errors = dict.fromkeys(("ExtraData", "UnpackException"), msgspec.DecodeError)
        module.exceptions = types.SimpleNamespace(**errors)
