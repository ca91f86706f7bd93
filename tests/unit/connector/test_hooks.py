# SPDX-License-Identifier: Apache-2.0
"""The table of umbp's hooks into vLLM, and its check at the start."""

import importlib
import sys
from types import SimpleNamespace

import pytest
import vllm
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request

from umbp.connector import vllm_compat
from umbp.connector.vllm_compat import hooks, lora, patching, release
from umbp.connector.vllm_compat.hooks import HOOKS, Need
from umbp.errors import ConfigError

PLAIN, WITH_LORA = SimpleNamespace(lora_config=None), SimpleNamespace(lora_config=object())


def missing(**options):
    return [name for name, _ in hooks.missing_hooks(**options)]


@pytest.mark.slow
def test_a_supported_vllm_has_every_hook():
    assert missing(imports=True) == []
    lora.check_adapter_hashes()


def test_a_method_outside_the_table_is_not_replaced():
    plain = Scheduler.get_request_counts
    with pytest.raises(LookupError, match="may not replace get_request_counts; add a row"):
        patching.intercept_class(Scheduler, "get_request_counts", print)
    with pytest.raises(LookupError), patching.intercept(Scheduler, "get_request_counts", print):
        pass
    assert Scheduler.get_request_counts is plain


@pytest.mark.parametrize(
    ("hook", "name"),
    [
        (hook, name)
        for hook in HOOKS
        for name in hook.replaces.split()
        if name != "__init__" and hook.need in (Need.ENGINE, Need.LORA)
        if hooks._applies(hook, vllm.__version__)
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_vllm_without_a_method_is_refused_in_one_line(hook, name, monkeypatch):
    path, _, class_name = hook.owner.rpartition(".")
    if class_name[0].isupper():
        owners = getattr(importlib.import_module(f"vllm.{path}"), class_name).__mro__
    else:
        owners = [importlib.import_module(f"vllm.{hook.owner}")]
    for kind in owners:
        if name in vars(kind):
            monkeypatch.delattr(kind, name)
    with pytest.raises(ConfigError, match=rf"^vLLM \S+ lacks \w+\.{name}, .*; install [^\n]*$"):
        hooks.check_hooks(WITH_LORA)


def test_a_field_that_vllm_has_renamed_is_missed(monkeypatch):
    for method in vars(Scheduler).values():
        if code := getattr(method, "__code__", None):
            names = tuple(one.replace("deferred_frees", "late_frees") for one in code.co_names)
            monkeypatch.setattr(method, "__code__", code.replace(co_names=names))
    assert missing() == ["Scheduler.deferred_frees"]


def test_only_an_engine_with_lora_needs_the_hooks_for_it(monkeypatch):
    monkeypatch.delattr("vllm.lora.worker_manager.WorkerLoRAManager._load_adapter")
    hooks.check_hooks(PLAIN)
    with pytest.raises(ConfigError, match="_load_adapter"):
        hooks.check_hooks(WITH_LORA)


@pytest.mark.parametrize(
    "name",
    [
        "v1.core.kv_cache_utils.KVCacheBlock.next_free_block",
        "distributed.parallel_state._node_count",
    ],
    ids=["optional", "for a tool"],
)
def test_an_engine_starts_without_a_name_that_it_can_spare(name, monkeypatch):
    monkeypatch.delattr(f"vllm.{name}")
    monkeypatch.setattr(hooks, "_is_field", lambda _, field: not name.endswith(field))
    assert missing() == [".".join(name.split(".")[-2:])]
    hooks.check_hooks(WITH_LORA)


def test_the_check_imports_nothing_and_still_misses_a_module(monkeypatch):
    unused = "vllm.v1.worker.gpu_worker"
    monkeypatch.delitem(sys.modules, unused, raising=False)
    moved = hooks.Hook("v1.moved.Core", "", "", hooks.Stake.HITS)
    monkeypatch.setattr(hooks, "HOOKS", (*HOOKS, moved))
    assert missing() == ["vllm.v1.moved.Core"]
    assert unused not in sys.modules


@pytest.mark.parametrize("change", ["hashes lack the path", "requests keep their hasher"])
def test_a_vllm_whose_hashes_ignore_an_adapters_content_is_refused(change, monkeypatch):
    if change == "hashes lack the path":
        monkeypatch.setattr(kv_cache_utils, "_gen_lora_extra_hash_keys", lambda _: ["adapter"])
    else:

        def update(request):
            hasher = vars(request).setdefault("first_hasher", request._block_hasher)
            request.block_hashes.extend(hasher(request))

        monkeypatch.setattr(Request, "update_block_hashes", update)
    with pytest.raises(ConfigError, match="cannot tell adapters apart"):
        lora.check_adapter_hashes()


@pytest.mark.parametrize(
    ("version", "warns"),
    [
        ("0.35.0", False),
        ("0.35.1+rocm700", False),
        ("0.34.0.post1", False),
        ("0.35.1rc1.dev255+gabc", True),
        ("0.35.0rc2", False),
        ("0.35.0rc2.dev3", True),
        ("0.1.dev19262", True),
        ("dev", True),
    ],
)
def test_an_unreleased_build_gets_one_warning(version, warns, monkeypatch, caplog):
    monkeypatch.setattr(vllm, "__version__", version)
    release._warn_of_build.cache_clear()
    for _ in range(2):
        vllm_compat.check_release()
    assert caplog.text.count(f"vLLM {version} is an unreleased build") == warns
