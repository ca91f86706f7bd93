# SPDX-License-Identifier: Apache-2.0
"""Reads the URL of a store, and opens its storage."""

import importlib.util
import os
import re
from pathlib import Path
from typing import Final
from urllib.parse import unquote

import attrs

from umbp.backends.cache.store.bucket import Bucket, client_settings
from umbp.backends.cache.store.folder import Folder
from umbp.backends.cache.store.objects import Objects
from umbp.errors import ConfigError

_ROLE: Final = "?credentials=instance"
_BUCKET: Final = re.compile(r"s3://([\w.-]+)((?:/+(?!\.\.?(?:/|$))[\w.=+-]+)*)/*", re.ASCII | re.I)
_FILE: Final = re.compile(r"file:(?://(?:localhost)?)?(/(?!/).*)", re.I)


@attrs.frozen
class StoreUrl:
    """Where a store is: in the folder ``path``, or below the prefix ``path`` in a ``bucket``.

    Attributes:
        takes_role: Whether the role of the cloud's instance may give the credentials.
    """

    path: str
    bucket: str = ""
    takes_role: bool = False

    @classmethod
    def parse(cls, text: str, name: str = "option store_url") -> "StoreUrl":
        """Raises a ``ConfigError`` that calls the URL ``name``, and does not repeat it."""
        text = os.path.expanduser(text.strip())
        if found := _BUCKET.fullmatch(text.removesuffix(_ROLE)):
            prefix = "/".join(filter(None, found[2].split("/")))
            return cls(prefix, found[1], text.endswith(_ROLE))
        path = unquote(found[1]) if (found := _FILE.fullmatch(text)) else text
        if path.startswith("/") and path.isprintable():
            return cls(os.path.abspath(path))
        advice = "a prefix has letters, digits and ._-=+/" if text.lower().startswith("s3:") else ""
        if "@" in text or "?" in text:
            advice = f"keys belong in AWS's variables, and the only query is {_ROLE}"
        raise ConfigError(
            f"{name} is unusable, expected file:///absolute/folder or s3://bucket/prefix"
            + f"; {advice}" * bool(advice)
        )

    def __str__(self) -> str:
        if not self.bucket:
            return f"file://{self.path.replace('%', '%25')}"
        return f"s3://{self.bucket}/{self.path}".rstrip("/") + _ROLE * self.takes_role

    def check(self) -> None:
        """Raises ``ConfigError`` if this process lacks obstore or credentials. Does no I/O."""
        if self.bucket:
            if importlib.util.find_spec("obstore") is None:
                raise ConfigError("an S3 store needs obstore; install umbp with its extra s3")
            client_settings(takes_role=self.takes_role)

    def open(self) -> Objects:
        """Returns the store's storage, or raises what ``check`` raises. Does no I/O."""
        self.check()
        if not self.bucket:
            return Folder(Path(self.path))
        try:
            return Bucket(self.bucket, self.path, takes_role=self.takes_role)
        except OSError as error:
            raise ConfigError(f"{self} cannot be used ({error.strerror}); check AWS_*") from None


def is_store_url(text: str) -> bool:
    """Returns whether a command's argument has the scheme of a store."""
    return text.lower().startswith(("s3:", "file:"))
