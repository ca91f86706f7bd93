# SPDX-License-Identifier: Apache-2.0
"""The fakes of the fast tests have the shapes of the installed vLLM.

umbp tells releases apart by the attributes that their objects have. A fake with the attributes of
another release would lead the tests through code that no engine of this release runs.
"""

import ast
import functools
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace

import pytest
from connector import test_support
from connector.fakes import FakePool, FakeRequest, FakeScheduler, step_output
from connector.namespace_bench import engine_config
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

import umbp.connector

pytestmark = [pytest.mark.oldest, pytest.mark.usefixtures("quiet_simulation")]

ONLY_FOR_TESTS = {
    "request": {"of", "skip_cache"},
    "pool": {"cached", "free", "freed", "take"},
}
NEEDLESS = {
    # umbp asks for these only under a foreign scheduler, or to preempt, which the fake cannot do.
    "scheduler": {"vllm_config", "prev_step_scheduled_req_ids"},
    # The search for hits asks for these, and it always gets vLLM's own cache manager.
    "manager": {"get_zeroing_block_ids_in_range"},
    "coordinator": {"eagle_group_ids"},
}


@functools.cache
def probes():
    """The names that the connector's ``hasattr`` and ``getattr`` ask for, by the object's name."""
    found = defaultdict(set)
    for path in Path(umbp.connector.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_bytes())):
            match node:
                case ast.Call(ast.Name("hasattr" | "getattr"), [owner, ast.Constant(name), *_]):
                    last_word = ast.unparse(owner).replace("_", ".").rpartition(".")[2]
                    found[last_word].add(name)
    return found


def names_of(one):
    return {name for name in dir(one) if not name.startswith(("__", "_abc"))}


@pytest.fixture
def pairs(make_rig):
    """A fake and the real object, by the word that ends their names in umbp."""
    real, fake = make_rig().scheduler, FakeScheduler(FakePool(2))
    paths = {
        "scheduler": lambda one: one,
        "manager": lambda one: one.kv_cache_manager,
        "coordinator": lambda one: one.kv_cache_manager.coordinator,
        "pool": lambda one: one.kv_cache_manager.block_pool,
        "block": lambda one: one.kv_cache_manager.block_pool.blocks[1],
    }
    return {word: (path(fake), path(real)) for word, path in paths.items()} | {
        "request": (FakeRequest.of("a", 1), Request("a", [0], SamplingParams(), None)),
        "output": (step_output({}), real.schedule()),
    }


def test_a_fake_has_nothing_that_vllm_lacks(pairs):
    extra = {word: names_of(fake) - names_of(real) for word, (fake, real) in pairs.items()}
    assert {word: names for word, names in extra.items() if names} == ONLY_FOR_TESTS


def test_a_fake_has_all_that_umbp_would_find_in_vllm(pairs):
    assert "skip_reading_external_kv" in probes()["request"]
    missing = [
        f"{word}.{name}"
        for word, (fake, real) in pairs.items()
        for name in probes()[word].difference(NEEDLESS.get(word, ()))
        if hasattr(real, name) and not hasattr(fake, name)
    ]
    assert missing == []


def test_a_fake_request_skips_the_cache_as_a_real_one_does():
    fake = FakeRequest.of("a", 1)
    fake.skip_cache()
    real = Request("a", [0], SamplingParams(skip_reading_prefix_cache=True), None)
    names = [name for name in names_of(real) if name.startswith("skip_reading")]
    assert [getattr(fake, name) for name in names] == [True]


def unknown_fields(fake, real):
    for name, value in vars(fake).items():
        if not hasattr(real, name):
            yield f"{type(real).__name__}.{name}"
        elif isinstance(value, SimpleNamespace):
            yield from unknown_fields(value, getattr(real, name))


def test_a_fake_configuration_has_no_field_that_vllm_lacks(make_rig):
    real = make_rig().scheduler.vllm_config
    for fake in (engine_config(), test_support.engine()[0]):
        assert list(unknown_fields(fake, real)) == []
