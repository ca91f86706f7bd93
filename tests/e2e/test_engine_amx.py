# SPDX-License-Identifier: Apache-2.0
"""A worker on a CPU may use AMX before its first step, which a restore can make very short."""

import ctypes
from unittest import mock

import pytest
from engine import Engine, EngineSettings

pytestmark = pytest.mark.xslow

ARCH_PRCTL, GET_PERMITTED_STATES, TILE_DATA = 158, 0x1022, 1 << 18
"""Linux's numbers on x86-64."""


def start_and_ask_linux(_, models):
    """Returns whether umbp has asked for AMX, and whether Linux allows it. None: no such CPU."""
    import torch

    with mock.patch.object(torch.cpu, "_init_amx", wraps=torch.cpu._init_amx) as init_amx:
        engine = Engine(EngineSettings(arguments={"dtype": "bfloat16"}), models)
    is_allowed = None
    if torch.cpu._is_amx_tile_supported():
        states = ctypes.c_ulong()
        ctypes.CDLL(None).syscall(ARCH_PRCTL, GET_PERMITTED_STATES, ctypes.byref(states))
        is_allowed = bool(states.value & TILE_DATA)
    engine.close()
    return init_amx.called, is_allowed


def test_a_worker_may_use_amx_before_its_first_step(engines):
    has_asked, is_allowed = engines.process().run(start_and_ask_linux, engines.models)
    assert has_asked
    assert is_allowed is not False
