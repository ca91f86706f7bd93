# SPDX-License-Identifier: Apache-2.0
"""A store's objects in an S3 bucket, through the library obstore."""

import contextlib
import errno
import os
import re
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, Final

from umbp.backends.cache.store.objects import FORMAT, Objects
from umbp.errors import ConfigError

NAME: Final = "umbp-store"
"""umbp's own prefix in ``store_url``."""

_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_CREDENTIALS: Final = (
    _KEYS,
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
)
"""The variables that name credentials. Without one whole set, obstore asks the instance."""

_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")

_SMALL_S, _READ_S, _WRITE_S = 5, 15, 60
"""The timeouts. A connection that an outage has cut hangs for this long."""

_PAGE: Final = 1000

_STATUS: Final = re.compile(r"status code: (\d{3}[A-Za-z ]*)")
_CODE: Final = re.compile(r"<Code>(\w+)</Code>")
_CAUSES: Final = (
    *("TimedOut", "Timeout", "Connection refused", "Connection reset", "Network is unreachable"),
    *("No route to host", "dns error", "InvalidCertificate", "redirect without LOCATION"),
)
_ADVICE: Final = {
    "403": "check the credentials, and their rights on this prefix",
    "NoSuchBucket": "create the bucket",
    "redirect": "set AWS_REGION to the bucket's region",
}


def client_settings(*, takes_role: bool) -> dict[str, Any]:
    """Returns obstore's settings, from AWS's variables. Raises ``ConfigError`` without credentials.

    With ``takes_role``, none are needed, and obstore asks the instance's metadata service.
    """
    has = os.environ.get
    if not (takes_role or any(all(map(has, names)) for names in _CREDENTIALS)):
        raise ConfigError(
            f"an S3 store needs credentials; set {' and '.join(_KEYS)}, or end its URL with "
            "?credentials=instance to use the role of the cloud's instance"
        )
    # obstore would panic in each request. A secret from a file often ends with a line break.
    for name in (*_KEYS, "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"):
        if not re.fullmatch(r"[ -~]*", has(name, "")):
            raise ConfigError(f"{name} has a line break or another unusable character; remove it")
    # Each block has a checksum of its own, and SHA-256 would double a write's CPU time.
    settings: dict[str, Any] = {"unsigned_payload": True}
    if all(map(has, _KEYS)):
        settings |= {name.removeprefix("AWS_").lower(): has(name) for name in _KEYS}
    if endpoint := next(filter(None, map(has, _ENDPOINTS)), ""):
        if not re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w./-]*)?", endpoint, re.ASCII):
            name = next(filter(has, _ENDPOINTS))
            raise ConfigError(f"{name} is unusable, expected http://HOST:PORT or https://HOST")
        settings["endpoint"] = endpoint.rstrip("/")
    return settings


class Bucket(Objects):
    """The objects below umbp's own prefix in a bucket. The constructor does no I/O."""

    # S3 gives each request about 0.09 GB/s.
    readers = 64
    range_bytes = 8 << 20

    def __init__(self, bucket: str, prefix: str, *, takes_role: bool) -> None:
        from obstore.store import S3Store

        settings = client_settings(takes_role=takes_role)
        is_plain = settings.get("endpoint", "").startswith("http:")

        def client(timeout_s: int, retries: int) -> S3Store:
            timeout = timedelta(seconds=timeout_s)
            with _plain_errors():
                return S3Store(
                    bucket,
                    prefix=f"{prefix}/{NAME}/{FORMAT}".lstrip("/"),
                    client_options={"timeout": timeout, "allow_http": is_plain},
                    retry_config={"max_retries": retries, "retry_timeout": timeout / 2},
                    **settings,
                )

        self._small, self._reads = client(_SMALL_S, 0), client(_READ_S, 2)
        self._writes = client(_WRITE_S, 2)

    def paths(self, folder: str, after: str = "") -> Iterator[str]:
        client = self._small if after else self._reads
        with _plain_errors():
            for page in client.list(folder, offset=after or None, chunk_size=_PAGE):
                yield from (one["path"] for one in page)

    def modified_s(self, folder: str) -> dict[str, float]:
        with _plain_errors():
            found = self._small.list(folder).collect()
        return {one["path"]: one["last_modified"].timestamp() for one in found}

    def get(self, path: str) -> bytes:
        with _plain_errors():
            return bytes(self._small.get(path).bytes())

    def read(
        self, path: str, span: range, step: int, *, is_sample: bool = False
    ) -> Iterator[memoryview]:
        try:
            with _plain_errors():
                data = memoryview(self._reads.get_range(path, start=span.start, end=span.stop))
        except OSError as error:
            if error.errno != errno.ERANGE:
                raise
        else:
            yield data[: len(data) // step * step]

    def put(self, path: str, data: bytes | memoryview, *, is_durable: bool = False) -> None:
        client = self._small if isinstance(data, bytes) else self._writes
        with _plain_errors():
            client.put(path, data, use_multipart=False)

    def copy(self, source: str, target: str) -> None:
        with _plain_errors():
            self._writes.copy(source, target)

    def delete(self, paths: Sequence[str]) -> None:
        for first in range(0, len(paths), _PAGE):
            with contextlib.suppress(FileNotFoundError), _plain_errors():
                self._reads.delete(paths[first : first + _PAGE])


@contextlib.contextmanager
def _plain_errors() -> Iterator[None]:
    """Turns obstore's errors into an ``OSError`` with only their status and their kind of cause.

    Their text has the server's answer, which may repeat the key and the session's token.
    """
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        text = str(error)
        found = [*_STATUS.findall(text)[:1], *_CODE.findall(text)[:1]]
        causes = found or [one for one in _CAUSES if one in text][:1] or [type(error).__name__]
        what = ", ".join(causes)
        advice = next((f"; {one}" for key, one in _ADVICE.items() if key in what), "")
        raise OSError(_error_number(error, what), f"S3 has failed with {what}{advice}") from None


def _error_number(error: Exception, what: str) -> int:
    if re.search("Quota|StorageFull|^507", what):
        return errno.ENOSPC
    if "NoSuchBucket" not in what and (isinstance(error, FileNotFoundError) or "404" in what):
        return errno.ENOENT
    if "416" in what or "UnexpectedRange" in str(error):
        return errno.ERANGE
    return errno.EACCES if "403" in what else errno.EIO
