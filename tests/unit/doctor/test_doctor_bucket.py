# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor`` with a store in a bucket, on a real S3 server."""

import json
import os

import pytest
from doctor_findings import assert_found, found
from fake_host import NO_GPU, FakeHost
from s3_server import KEY_ID, SECRET, S3Server

from umbp.backends.cache.store.packs import FOLDER, Pack
from umbp.backends.cache.store.url import StoreUrl
from umbp.doctor import store_trial
from umbp.doctor.host import Probed

pytestmark = [pytest.mark.slow, pytest.mark.privileged]

TOKEN = "made-up-session-token"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with S3Server(tmp_path_factory.mktemp("s3") / "server") as server:
        yield server


def check(url, **environment):
    """Runs only in the server's namespace."""
    os.environ.update(environment)
    config = {"store_url": url, "store_capacity_bytes": "1GiB", "total_capacity_bytes": "1MiB"}
    outcome = found("store", FakeHost(versions={}, torch=Probed(NO_GPU)), config)
    assert not [one for one in (KEY_ID, SECRET, TOKEN) if one in json.dumps(outcome)]
    return outcome


def test_a_bucket_is_measured_and_keeps_only_the_packs_of_engines(server):
    theirs = Pack.of([bytes(64)], 4096, 0, 1000).path

    def visit():
        objects = StoreUrl.parse(server.url).open()
        objects.put(theirs, b"theirs")
        return check(server.url), list(objects.paths(FOLDER))

    outcome, paths = server.call(visit)
    assert_found(outcome, "ok", "take up to 1 GiB; writes ", "/s, reads ")
    assert paths == [theirs]


def test_wrong_credentials_fail_without_being_shown(server):
    wrong = {"AWS_SECRET_ACCESS_KEY": f"{SECRET}2", "AWS_SESSION_TOKEN": TOKEN}
    outcome = server.call(lambda: check(server.url, **wrong))
    assert_found(outcome, "fail", f"cannot list in {server.url}", "403", "check the credentials")


def test_a_server_that_hangs_fails(server):
    def visit():
        store_trial.STEP_S = 1
        return check(server.url)

    server.hang()
    try:
        outcome = server.call(visit)
    finally:
        server.resume()
    assert_found(outcome, "fail", "hangs: it cannot list", "check its endpoint")
