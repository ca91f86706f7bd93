# SPDX-License-Identifier: Apache-2.0
"""What the engine and the doctor ask a backend that has a server or a master."""

import contextlib
from typing import Any, Protocol, runtime_checkable

from umbp.machine.finding import Finding


@runtime_checkable
class HasServer(Protocol):
    """A ``Backend`` whose server ``umbp doctor`` can examine."""

    @classmethod
    def check_server(cls, options: Any) -> Finding:
        """Checks that the server listens, or that the engine may start it. Joins no server."""

    @classmethod
    def try_server(cls, options: Any, size_bytes: int, stack: contextlib.ExitStack) -> Any:
        """Returns options for a trial of this size. Closing ``stack`` ends any server of it."""


@runtime_checkable
class HasMaster(Protocol):
    """A ``Backend`` that needs MORI's master."""

    @classmethod
    def master_of(cls, options: Any) -> Any:
        """Returns the ``MasterAddress``."""


@runtime_checkable
class HasServerTiers(Protocol):
    """A ``Backend`` whose server has the disk or the store, whatever an engine's options say."""

    @classmethod
    def server_settings(cls, options: Any, *, may_have_ended: bool) -> Any:
        """Returns the settings of the running server, else those of a new one, else None.

        With ``may_have_ended``, the last server's settings take the place of None.
        """


def pool_settings(backend: object, options: Any, *, may_have_ended: bool = True) -> Any:
    """Returns what has the settings of the pool, its disk and its store, or None if unknown."""
    if isinstance(backend, HasServerTiers):
        return backend.server_settings(options, may_have_ended=may_have_ended)
    return options


def store_url(backend: object, options: Any) -> str:
    """Returns the URL of the store below a pool, or ""."""
    return getattr(pool_settings(backend, options), "store_url", None) or ""
