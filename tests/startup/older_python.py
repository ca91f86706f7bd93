# SPDX-License-Identifier: Apache-2.0
"""Lets an engine get the namespace that it has on Python 3.11.7, which made ``tests/releases``.

The manifest has a digest of the layers' source files, and two of these are Python's own.
"""

import abc
import os
import typing

AS_ON_3_11 = {"TEST_SHOWS_PYTHON_3_11": "1"}
"""The variable that replaces the digests of these files."""

_DIGESTS = {
    abc.__file__: "a24b3df00a5c107a17d03f51d87358a6dd695aa4e646d4ae059139f4c5adc20b",
    typing.__file__: "e44b913febe97904eba4ae578fea327d9679454d75cc949512dd2b359c969bf1",
}


def load_with_switch(execute, files):
    """Loads ``umbp.connector.identity.files``. Each call reads the variable, as engines fork."""
    execute(files)
    own_digest = files._file_digest

    def file_digest(file):
        if str(file) in _DIGESTS and not AS_ON_3_11.keys().isdisjoint(os.environ):
            return bytes.fromhex(_DIGESTS[str(file)])
        return own_digest(file)

    files._file_digest = file_digest
