# SPDX-License-Identifier: Apache-2.0
"""The table of patches has every change that umbp's source makes to vLLM, and no other."""

import re
from pathlib import Path

import pytest
from patches_page import patches_page
from source_patches import COMPUTED, FINDS, REPLACES, WRITES, Package

from umbp.connector.vllm_compat.hooks import HOOKS, Need

ROOT = Path(__file__).parents[3]
NO_PATCHES = {
    # Objects of Python and of other libraries, which vLLM does not see.
    "": "atexit",
    "backends/mori/": "argtypes restype environ cache_remote_fetches distributed dram_page_size "
    "enabled local_first node_id numa_nodes page_size ranged_locality_prefetch "
    "ranged_scratch_size standalone_process",
    "demo/chat_model.py": "HF_HUB_ETAG_TIMEOUT HF_HUB_DOWNLOAD_TIMEOUT",
    "stored/inventory.py": "width",
    "check/report.py": "width",
    "sizing/records.py": "preferred",
    "sizing/run.py": "__context__",
    "connector/identity/tensor_use.py": "_getframe",
    "options.py": "maxother maxstring",
    "utils/text.py": "args exc_text msg",
    # umbp's logger, and plain data of vLLM's classes that umbp has made or copied for itself.
    "connector/identity/settings.py": "max_model_len",
    "connector/plugin.py": "filename propagate kv_transfer_config",
    "connector/reporting/gpu_events.py": "token_ids",
    "connector/reporting/kv_events.py": "medium kv_cache_spec_kind kv_cache_spec_sliding_window",
    "connector/vllm_compat/embeddings.py": "__dict__",
    "connector/vllm_compat/ended.py": "__dict__",
    "connector/vllm_compat/lora.py": "lora_path",
    # What the rows' patches go through.
    "connector/vllm_compat/patching.py": f"{COMPUTED} __dict__ currentframe f_back f_locals",
}
"""What only looks like a patch, by the start of a file's path."""

pytestmark = pytest.mark.shared


@pytest.fixture(scope="module")
def package():
    return Package(ROOT / "umbp")


@pytest.fixture(scope="module")
def changes(package):
    return [change for path in package.paths for change in package.changes(path)]


def describes(hook, change):
    return (
        change.path in hook.where.split()
        and change.name in getattr(hook, change.how).split()
        and change.owner in ("", hook.owner.rpartition(".")[2])
    )


def is_no_patch(change):
    allowed = (names for path, names in NO_PATCHES.items() if change.path.startswith(path))
    return not change.owner and change.name in " ".join(allowed).split()


def unlisted(changes):
    return [
        f"umbp/{one.path}:{one.line} {one.how} {f'{one.owner}.{one.name}'.lstrip('.')}"
        for one in changes
        if not is_no_patch(one) and not any(describes(hook, one) for hook in HOOKS)
    ]


@pytest.mark.slow
def test_the_table_has_every_patch(changes):
    if found := unlisted(changes):
        pytest.fail(
            "The table of patches lacks:\n  " + "\n  ".join(found) + "\nAdd a row to "
            "umbp/connector/vllm_compat/hooks.py, as contributing/patches.md says. If the object "
            "is not vLLM's, give it a type of umbp, or add the name to NO_PATCHES in this test.",
            pytrace=False,
        )


@pytest.mark.slow
def test_every_patch_of_the_table_is_in_the_source(changes):
    gone = []
    for hook in HOOKS:
        found = [one for one in changes if describes(hook, one)]
        named = {name for how in (REPLACES, WRITES, FINDS) for name in getattr(hook, how).split()}
        stale = {*named, *hook.where.split()} - {x for one in found for x in (one.name, one.path)}
        gone += [f"{hook.owner or hook.package}: {name}" for name in sorted(stale)]
    assert not gone, "remove them from umbp/connector/vllm_compat/hooks.py"


def test_every_name_that_a_row_reads_or_calls_is_in_the_source():
    words = {word for path in (ROOT / "umbp").rglob("*.py") for word in _words(path)}
    named = {name for hook in HOOKS for name in f"{hook.calls} {hook.fields}".split()}
    assert not named - words, "remove them from umbp/connector/vllm_compat/hooks.py"


def _words(path):
    return () if path.name == "hooks.py" else re.findall(r'[."](\w+)', path.read_text("utf-8"))


def test_every_row_has_a_test_and_every_patch_of_an_engine_a_way_out():
    assert [hook.test for hook in HOOKS if not (ROOT / "tests" / hook.test).is_file()] == []
    serving = [hook for hook in HOOKS if hook.where and hook.need is not Need.TOOL]
    assert [hook.purpose for hook in serving if not hook.ask] == []


def test_the_page_is_up_to_date():
    page = (ROOT / "contributing" / "patches.md").read_text(encoding="utf-8")
    assert page == patches_page(), "run: python tools/patches_page.py contributing/patches.md"


IMPORTS = """
import functools, gc, importlib, inspect, operator, os, sys
from unittest import mock
from vllm import envs
from vllm.v1.core.sched.scheduler import Scheduler, Scheduler as Other
from umbp.connector.scheduler.views import Request
from umbp.connector.vllm_compat.patching import calling_object, intercept, intercept_class
from umbp.connector.vllm_compat.running import calling_worker
"""
ANYWHERE = [
    "Scheduler.schedule = print",
    "Other.priority = 1",
    "Scheduler.a, Scheduler.b = 1, 2",
    "del Scheduler.schedule",
    "Scheduler.__init__ = print",
    "Scheduler.schedule.__code__ = print",
    "envs.VLLM_HOST_IP = ''",
    "envs.environment_variables['A'] = print",
    "envs.environment_variables.update(A=print)",
    "known = envs.environment_variables; known.pop('A')",
    "operator.setitem(envs.environment_variables, 'A', print)",
    "os.environ['VLLM_A'] = '1'",
    "sys.modules['vllm.envs'].priority = 1",
    "sys.modules['vllm.envs'] = None",
    "module = importlib.import_module('vllm.envs'); module.priority = 1",
    "vars(envs)['A'] = 1",
    "envs.__dict__.update(A=1)",
    "setattr(Scheduler, 'schedule', print)",
    "def put(owner, name): setattr(owner, name, print)",
    "def put(owner): owner.schedule = print",
    "put = setattr; put(Scheduler, 'schedule', print)",
    "functools.partial(setattr, Scheduler)('schedule', print)",
    "type.__setattr__(Scheduler, 'schedule', print)",
    "def f(one): one.__setattr__('schedule', print)",
    "def f(one): one.__class__ = Other",
    "mock.patch('vllm.envs.A', 1).start()",
    "mock.patch.object(Scheduler, 'schedule').start()",
    "intercept(Scheduler, 'schedule', print)",
    "intercept_class(Scheduler, '__init__', print)",
    "Scheduler.register_policy(print)",
    "def f(request: Request): request.priority = 0",
    "calling_object('vllm.v1.request', 'Request')",
    "sys._getframe(1)",
    "inspect.stack()",
    "gc.get_referrers(1)",
]
WHERE_VLLM_CALLS = [
    "def f(vllm_config: Any): vllm_config.cache_config.block_size = 1",
    "def f(requests: list[Any]):\n for one in requests: one.priority += 1",
    "def f(registry: Any): registry['a'] = 1",
    "def f(): calling_worker().rank = 0",
    "def f(self): self._scheduler.running.clear()",
    "def f(self): self._vllm_config.parallel_config.rank = 0",
    "class A:\n def f(self): self._it.rank = 0\n def g(self, it: Any): self._it = it",
]


@pytest.mark.parametrize("plant", ANYWHERE + WHERE_VLLM_CALLS)
def test_a_planted_patch_is_found(package, plant):
    paths = ["connector/vllm_compat/engine.py", "connector/worker/side.py"]
    for path in paths + (["backends/base.py", "threads.py"] if plant in ANYWHERE else []):
        assert unlisted(package.changes(path, IMPORTS + plant)), path
        assert not unlisted(package.changes(path, IMPORTS))
