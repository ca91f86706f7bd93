# SPDX-License-Identifier: Apache-2.0
"""Engines whose pools are in real huge pages answer as an engine without umbp does."""

import contextlib

import attrs
import pytest
from engine import EngineSettings
from engine_process import EngineError
from reserved_pages import PAGE, huge_mappings, reserved_pages
from sharing_host import Host, shared, wait_for
from test_engine_shared import COVERED, answers_alone, ask, disk_in, new_prompt, tokens_from_disk

pytestmark = [pytest.mark.privileged, pytest.mark.xslow]

PAGES = 8
SIZE = PAGES * PAGE + 12345


def test_both_backends_restore_from_huge_pages_and_from_a_disk_below_them(engines, tmp_path):
    options = {"use_hugepages": True, "total_capacity_bytes": SIZE} | disk_in(tmp_path)
    private = EngineSettings(options=options)
    prompts = [new_prompt() for _ in range(3)]
    with reserved_pages(PAGES), Host(engines) as host:
        right = answers_alone(host, EngineSettings(), *prompts)
        assert all(len(set(one)) > 3 for one in right), "output does not vary, so it proves nothing"
        with pytest.raises(EngineError, match="asks for 16 huge pages of 2 MiB, but 8 are free"):
            host.start(attrs.evolve(private, options=options | {"total_capacity_bytes": 2 * SIZE}))
        for at, settings in enumerate((private, shared(private, capacity_bytes=SIZE), private)):
            with contextlib.closing(host.start(settings)) as engine:
                assert huge_mappings(engine.process_id) == [PAGES * PAGE]
                earlier = [ask(engine, one) for one in prompts[:at]]
                assert earlier == [(one, COVERED) for one in right[:at]]
                assert engine.run(tokens_from_disk) == COVERED * at
                assert ask(engine, prompts[at]) == (right[at], 0)
                assert ask(engine, prompts[at]) == (right[at], COVERED)
            wait_for(lambda: not host.servers(), "the server ends")
