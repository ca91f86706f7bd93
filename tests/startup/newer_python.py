# SPDX-License-Identifier: Apache-2.0
"""Gives Python 3.10 the few names of 3.11 that the newest vLLM imports.

On most machines, MORI has a wheel only for 3.10. Other parts of the tests get none of these names,
so they still show that umbp itself runs on 3.10.
"""

import datetime
import enum
import os
import sys
import typing


def install():
    if sys.version_info >= (3, 11) or os.environ.get("UMBP_NEWER_PYTHON") != "1":
        return
    import typing_extensions

    class StrEnum(str, enum.Enum):
        __str__ = str.__str__
        __format__ = str.__format__

        @staticmethod
        def _generate_next_value_(name, *_):
            return name.lower()

    # vLLM's enums get a copy of it, which umbp would take for a plugin's patch.
    StrEnum._generate_next_value_.umbp_keeps_kv = True
    enum.StrEnum = StrEnum
    datetime.UTC = datetime.timezone.utc
    for name in ("Never", "NotRequired", "Required", "Self", "Unpack", "assert_never"):
        setattr(typing, name, getattr(typing_extensions, name))
