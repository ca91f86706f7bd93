# SPDX-License-Identifier: Apache-2.0
"""A bucket keeps the promises of ``Objects`` on a real S3 server, and no error has a credential."""

import errno
import functools
import http.server
import inspect
import os
import threading
import traceback

import pytest
from s3_server import BUCKET, KEY_ID, SECRET, S3Server

from umbp.backends.cache.store import bucket as module
from umbp.backends.cache.store.url import StoreUrl
from umbp.errors import ConfigError

TOKEN = "made-up-session-token"
CALLS = {
    "paths": lambda bucket: list(bucket.paths("packs")),
    "paths after": lambda bucket: list(bucket.paths("packs", "packs/a")),
    "modified_s": lambda bucket: bucket.modified_s("packs"),
    "get": lambda bucket: bucket.get("packs/a"),
    "read": lambda bucket: read(bucket, "packs/a", 0, 10),
    "put": lambda bucket: bucket.put("packs/a", b"1"),
    "put a pack": lambda bucket: bucket.put("packs/a", memoryview(b"1")),
    "copy": lambda bucket: bucket.copy("packs/a", "packs/b"),
    "delete": lambda bucket: bucket.delete(["packs/a"]),
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with S3Server(tmp_path_factory.mktemp("s3") / "server") as server:
        yield server


def beside_the_server(test):
    """Runs a test of ``url`` and maybe ``server`` in a process of the server's namespace."""

    @functools.wraps(test)
    def forked(server, **parameters):
        shared = {"server": server} if "server" in names else {}
        url = f"s3://{BUCKET}/{test.__name__}"
        server.call(lambda: test(url, **shared, **parameters))

    names = list(inspect.signature(test).parameters)[1:]
    wanted = dict.fromkeys(["server", *names])
    kind = inspect.Parameter.KEYWORD_ONLY
    forked.__signature__ = inspect.Signature([inspect.Parameter(one, kind) for one in wanted])
    return pytest.mark.privileged(pytest.mark.slow(forked))


def opened(url):
    return StoreUrl.parse(url).open()


def read(bucket, path, start, stop):
    return b"".join(map(bytes, bucket.read(path, range(start, stop), 10)))


def failure(call, bucket):
    with pytest.raises(OSError, match="S3 has failed") as caught:
        call(bucket)
    text = "".join(traceback.format_exception(caught.value))
    assert not [one for one in (KEY_ID, SECRET, TOKEN) if one in text]
    return caught.value


@beside_the_server
def test_a_listing_begins_behind_any_path_and_stays_in_its_folder(url):
    bucket = opened(url)
    packs = ["packs/a/1/x-_", "packs/a/1/y", "packs/a/3/x", "packs/c/0/x"]
    for path in ("epochs/all", *packs, "packsize/x", "rates/x"):
        bucket.put(path, b"1")
    opened(f"{url}-beside").put("packs/b/0/x", b"1")
    for after in (
        "",
        *packs,
        "packs/0/0/0",
        "packs/a/1/x",
        "packs/a/2/0",
        "packs/b/9/9",
        "packs/d",
    ):
        assert list(bucket.paths("packs", after)) == [one for one in packs if one > after], after
    assert list(bucket.modified_s("epochs")) == ["epochs/all"]
    assert (list(bucket.paths("engines")), bucket.modified_s("engines")) == ([], {})


@beside_the_server
def test_a_listing_and_a_delete_take_more_objects_than_one_request_may(url):
    bucket = opened(url)
    paths = [f"packs/{number % 3}/{number:04}" for number in range(1010)]
    for path in paths:
        bucket.put(path, b"")
    paths.sort()
    assert list(bucket.paths("packs")) == paths
    assert list(bucket.paths("packs", paths[2])) == paths[3:]
    bucket.delete(["packs/missing", *paths[1:]])
    bucket.delete([])
    assert list(bucket.paths("packs")) == paths[:1]


@beside_the_server
def test_a_read_of_a_truncated_object_ends_with_its_last_whole_step(url):
    bucket, data = opened(url), os.urandom(95)
    bucket.put("packs/a", memoryview(data))
    bucket.put("packs/empty", b"")
    assert read(bucket, "packs/a", 20, 60) == data[20:60]
    assert read(bucket, "packs/a", 50, 200) == data[50:90]
    assert read(bucket, "packs/a", 95, 195) == read(bucket, "packs/a", 100, 200) == b""
    assert read(bucket, "packs/empty", 0, 10) == bucket.get("packs/empty") == b""


@beside_the_server
def test_a_copy_outlives_its_source(url):
    bucket, data = opened(url), os.urandom(100_000)
    bucket.put("packs/a/old", memoryview(data))
    bucket.copy("packs/a/old", "packs/b/new")
    bucket.delete(["packs/a/old"])
    assert list(bucket.paths("packs")) == ["packs/b/new"]
    assert bucket.get("packs/b/new") == data
    assert isinstance(failure(CALLS["copy"], bucket), OSError)


@pytest.mark.parametrize("name", ["get", "read"])
@beside_the_server
def test_a_missing_object_is_not_found(url, name):
    assert isinstance(failure(CALLS[name], opened(url)), FileNotFoundError)


# For an administrator, SeaweedFS makes the bucket of a write.
@pytest.mark.parametrize("name", [name for name in CALLS if not name.startswith("put")])
@beside_the_server
def test_a_missing_bucket_does_not_look_like_an_empty_store(url, name):
    error = failure(CALLS[name], opened(url.replace(BUCKET, "missing", 1)))
    assert error.errno == errno.EIO
    # SeaweedFS blames a copy's source. umbp shows no such error, and writes the blocks again.
    assert error.strerror.endswith("create the bucket") or name == "copy"


@pytest.mark.parametrize(
    "name", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"]
)
@beside_the_server
def test_wrong_credentials_are_named_as_the_cause(url, name):
    os.environ[name] = TOKEN
    bucket = opened(url)
    for call in CALLS.values():
        error = failure(call, bucket)
        assert (error.errno, "check the credentials" in error.strerror) == (errno.EACCES, True)


@pytest.mark.parametrize(
    ("status", "code", "number"),
    [
        (403, "SignatureDoesNotMatch", errno.EACCES),
        (400, "ExpiredToken", errno.EIO),
        (403, "QuotaExceeded", errno.ENOSPC),
        (507, "XMinioStorageFull", errno.ENOSPC),
        (200, "NoListing", errno.EIO),
    ],
)
@beside_the_server
def test_an_answer_that_repeats_the_credentials_reaches_no_error(url, status, code, number):
    """AWS repeats the request's headers if it refuses a signature. SeaweedFS does not."""

    class Echo(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = f"<Error><Code>{code}</Code><Request>{self.headers}</Request><".encode()
            assert TOKEN.encode() in body
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with http.server.HTTPServer(("127.0.0.1", 0), Echo) as echo:
        threading.Thread(target=echo.serve_forever, daemon=True).start()
        os.environ["AWS_ENDPOINT_URL_S3"] = f"http://127.0.0.1:{echo.server_port}"
        os.environ["AWS_SESSION_TOKEN"] = TOKEN
        error = failure(CALLS["paths after"], opened(url))
    assert error.errno == number
    assert code in error.strerror or status == 200


@beside_the_server
def test_each_call_to_a_hung_server_times_out_and_the_same_client_recovers(url, server):
    module._SMALL_S = module._READ_S = module._WRITE_S = 0.2
    bucket = opened(url)
    server.hang()
    try:
        errors = [failure(call, bucket) for call in CALLS.values()]
    finally:
        server.resume()
    assert {(one.errno, "Time" in one.strerror) for one in errors} == {(errno.EIO, True)}
    for _ in range(100):
        try:
            bucket.put("epochs/all", b"1")
            assert bucket.get("epochs/all") == b"1"
            return
        except OSError:  # On a busy machine, a healthy server may need longer.
            continue
    pytest.fail("the client has not recovered")


@pytest.mark.xslow
@pytest.mark.privileged
def test_a_killed_server_refuses_each_call_and_returns_with_its_objects(server):
    server.call(lambda: opened(server.url).put("packs/kept", memoryview(bytes(100_000))))
    server.kill()
    try:
        errors = server.call(lambda: [failure(one, opened(server.url)) for one in CALLS.values()])
    finally:
        server.start()
    assert {one.strerror for one in errors} == {"S3 has failed with Connection refused"}
    assert server.call(lambda: opened(server.url).get("packs/kept")) == bytes(100_000)


@pytest.fixture
def clients(monkeypatch):
    """The settings of the clients that umbp asks for. No real one is made, and AWS_* is empty."""
    made = []
    monkeypatch.setattr("obstore.store.S3Store", lambda _, **settings: made.append(settings))
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    return made


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"AWS_ACCESS_KEY_ID": KEY_ID},
        {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": ""},
        {"AWS_ROLE_ARN": "role", "AWS_PROFILE": "mine"},
    ],
)
def test_without_whole_credentials_no_client_is_made(clients, monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match="needs credentials"):
        module.Bucket(BUCKET, "", takes_role=False)
    assert clients == []


def test_only_the_url_lets_a_client_go_without_keys(clients):
    opened(f"s3://{BUCKET}?credentials=instance")
    assert {"access_key_id" in settings for settings in clients} == {False}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ACCESS_KEY_ID", f"{KEY_ID}\n"),
        ("AWS_SECRET_ACCESS_KEY", f"{SECRET}\n"),
        ("AWS_SESSION_TOKEN", f"{TOKEN}\r\n"),
        ("AWS_ENDPOINT_URL", f"http://{KEY_ID}:{SECRET}@127.0.0.1"),
    ],
)
def test_an_unusable_variable_is_named_without_its_value(clients, monkeypatch, name, value):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=name) as caught:
        opened(f"s3://{BUCKET}")
    assert ("made-up" in str(caught.value), clients) == (False, [])
