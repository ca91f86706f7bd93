# SPDX-License-Identifier: Apache-2.0
"""Backends that were written for earlier releases run unchanged."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from old_releases import RELEASES, install_backend, old_module

import umbp
from umbp.backends import base
from umbp.backends.compat.api1 import adapt_backend
from umbp.backends.compat.pools import adapt_pool
from umbp.errors import UsageError
from umbp.testing import conformance

EXAMPLE = old_module("fde7e0c/umbp_example_backend/umbp_example_backend.py")
SHARED = old_module("fde7e0c/shared_dict.py")

# One process, because importing torch takes longer than the rest.
USE_AND_TEST = """
import runpy, sys, pytest
folder, script, tests = sys.argv[1:]
runpy.run_path(script)
sys.exit(pytest.main(["-q", "-p", "no:cacheprovider", "--noconftest", "-W", "error", tests]))
"""


@pytest.mark.xslow
@pytest.mark.parametrize(("release", "name"), [("fde7e0c", "dict"), ("367c53d", "directory")])
def test_an_old_example_is_used_by_name_and_passes_its_own_tests(release, name, tmp_path_factory):
    site, source = tmp_path_factory.mktemp("old"), RELEASES / release / "umbp_example_backend"
    install_backend(site, name, f"umbp_example_backend:{name.title()}Backend")
    files = (source.with_name(f"use_{name}_backend.py"), source / f"test_{name}_backend.py")
    done = subprocess.run(
        [sys.executable, "-c", USE_AND_TEST, site, *files],
        env={**os.environ, "PYTHONPATH": f"{site}:{source}:{Path(umbp.__file__).parents[1]}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("stored, found and restored\n")


@pytest.fixture
def server(request, tmp_path_factory):
    started = getattr(request, "param", SHARED).Server(tmp_path_factory.mktemp("old"))
    yield started
    started.kill()


@pytest.mark.slow
def test_the_old_example_with_a_server_passes_the_kit(server):
    conformance.check_worker_pool(server.open_pool)
    conformance.check_lookup_client(server.harness())
    conformance.check_other_side(server.harness())


@pytest.mark.slow
@pytest.mark.parametrize("server", [old_module("0.2.0/shared_dict.py")], indirect=True)
def test_an_example_of_api_2_with_a_server_passes_the_kit(server):
    conformance.check_backend(server.harness())


@pytest.mark.parametrize(("bases", "api"), [((), 1), ((), 2), ((base.SharedBackend,), 1)])
def test_the_adapter_gives_an_old_lookup_client_joined_hashes(server, bases, api):
    asked = []

    class Client(SHARED.SharedClient):
        def ask(self, question):
            asked.extend(part.hashes for part in question.parts)
            super().ask(question)

    server.client_type = Client
    names = {"api": api, "options_type": EXAMPLE.DictOptions, "pool_in_worker": False}
    names |= {"hit_source": "p2p", "open_worker": lambda case, _: server.open_pool(case)}
    names["open_lookup"] = lambda _, site: server.open_lookup(site)
    backend = adapt_backend(type("Old", bases, names))
    assert issubclass(backend, base.SharedBackend)
    assert backend.hit_source == "p2p"
    conformance.check_lookup_client(
        conformance.Harness(
            lambda case: backend.open_worker(case, case.site),
            lambda site: backend.open_lookup(None, site),
        )
    )
    assert set(map(type, asked)) == {bytes}


def test_an_incomplete_old_backend_is_refused():
    with pytest.raises(UsageError, match="api 1 and lacks open_lookup"):
        adapt_backend(type("Old", (EXAMPLE.DictBackend,), {"pool_in_worker": False}))


def test_the_kit_still_finds_the_faults_of_an_old_pool():
    class Forgetful(EXAMPLE.DictPool, base.WorkerPool):
        def contains(self, keys):
            return [False] * len(keys)

    with pytest.raises(conformance.ConformanceError):
        conformance.check_worker_pool(lambda case: Forgetful(EXAMPLE.DictOptions(), case.site))


def test_a_pool_keeps_its_own_methods_whose_names_umbp_took_later(caplog):
    class Pool(EXAMPLE.DictPool, base.WorkerPool):
        def refresh(self):
            raise AssertionError("umbp called a method that is not meant for it")

        def drop_epochs(self):
            return "mine"

    pool = adapt_pool(Pool(EXAMPLE.DictOptions(), base.WorkerSite(0, 1, "cpu", None, "t", 1000)))
    assert pool.refresh(base.Prefix([b"key"])) is None
    assert pool.drop_epochs() == "mine"
    assert "Pool.drop_epochs is unknown to umbp" in caplog.text
