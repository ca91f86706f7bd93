# SPDX-License-Identifier: Apache-2.0
"""``umbp status`` and ``umbp explain`` on three real replicas, and what a router sees of one."""

import contextlib
import re
import time

import attrs
import pytest
from engine import EngineSettings, prompt
from test_engine_shared import disk_in

import umbp
from umbp.cli.main import main
from umbp.status.findings import sum_up
from umbp.status.pages import Page
from umbp.status.screen import screen

pytestmark = pytest.mark.slow

SMALL = {"num_gpu_blocks_override": 40, "max_model_len": 1024}


def metrics(engine):
    from prometheus_client import generate_latest

    for _ in range(2):  # The engine reports its last figures with later steps.
        engine.answer([3], max_tokens=2)
    return generate_latest().decode()


def add_hook(_):
    """Changes every model of this process, as a plugin might."""
    from vllm.model_executor.layers.linear import UnquantizedLinearMethod

    plain = UnquantizedLinearMethod.apply
    UnquantizedLinearMethod.apply = lambda *given, **named: plain(*given, **named) * 1.0


@pytest.fixture
def start(engines, tmp_path):
    """Returns a function that starts a replica with a disk and with reports of its own."""
    with contextlib.ExitStack() as stack:

        def run(name, *, is_patched=False, **arguments):
            (folder := tmp_path / name).mkdir()
            options = disk_in(folder) | {"report_dir": str(folder / "r"), "explain_lookups": 100}
            process = stack.enter_context(contextlib.closing(engines.process()))
            if is_patched:
                process.run(add_hook)
            settings = EngineSettings(options=options, arguments=SMALL | arguments)
            process.start(settings, engines.models)
            return process

        yield run


def chat(replicas, *, is_sticky):
    for turn in range(4):
        for number in range(9):
            tokens = prompt(700, seed=number)[: 300 + 100 * turn]
            replicas[(number + turn * (not is_sticky)) % len(replicas)].answer(tokens, max_tokens=2)


def status(replicas):
    """Returns the marks of each replica, and the screen as one line."""
    pages = [Page(f"http://{at}", x.run(metrics), time.time()) for at, x in enumerate(replicas)]
    found = sum_up(pages)
    assert {one.version for one in found.engines} == {umbp.__version__}
    marks = [[mark.value for mark in one.marks] for one in found.engines]
    return marks, " ".join(" ".join(screen(found)).split())


def moved_turns(tmp_path, capsys):
    main(["explain", *(str(tmp_path / name / "r") for name in "abc")])
    return list(map(int, re.findall(r"(\d+) of its \d+ prompts continue", capsys.readouterr().out)))


def test_a_router_learns_the_pool_s_size_and_an_operator_the_namespace(engines):
    engine = engines.start(attrs.evolve(EngineSettings(), arguments=SMALL))
    text = engine.run(metrics)
    assert re.search(r'^vllm:kv_offload_config_info\{cpu_kv_cache_size_tokens="32768",', text, re.M)
    assert re.search(
        r'^vllm:umbp_engine_info\{.*engines="1",.*namespace="[0-9a-f]{12}",ranks="1"', text, re.M
    )


@pytest.mark.xslow
def test_equal_replicas_with_sticky_routing_give_nothing_to_name(start, tmp_path, capsys):
    chat(replicas := [start(name) for name in "abc"], is_sticky=True)
    marks, said = status(replicas)
    assert (marks, "Note" in said, "routing" in said) == ([[]] * 3, False, False)
    assert moved_turns(tmp_path, capsys) == [0] * 3


@pytest.mark.xslow
def test_round_robin_is_named(start, tmp_path, capsys):
    chat(replicas := [start(name) for name in "abc"], is_sticky=False)
    assert "the routing may send" in status(replicas)[1]
    assert moved_turns(tmp_path, capsys) == [9] * 3


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("odd", "mark"),
    [({"block_size": 64}, "other namespace"), ({"is_patched": True}, "shares no KV")],
)
def test_a_replica_with_another_setting_or_a_patch_is_named(start, odd, mark):
    chat(replicas := [start("a"), start("b"), start("c", **odd)], is_sticky=True)
    first, second, third = status(replicas)[0]
    assert (first, second, mark in third) == ([], [], True)
