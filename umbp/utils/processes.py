# SPDX-License-Identifier: Apache-2.0
"""Makes a child process end with its parent, even if the parent is killed.

Linux then sends the child a signal (``PR_SET_PDEATHSIG``, prctl(2)).
"""

import os
import sys
from collections.abc import Sequence
from typing import Final

_RUN_TIED: Final = """
import ctypes, os, signal, sys
PR_SET_PDEATHSIG = 1
ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
# There is no signal if the parent has died before this call.
if os.getppid() == int(sys.argv[1]):
    os.execv(sys.argv[2], sys.argv[2:])
"""
"""Script that asks Linux for the signal, then executes the program. The ``preexec_fn`` of
``subprocess`` is no alternative, because it can deadlock if this process has several threads."""


def tied(command: Sequence[str]) -> list[str]:
    """Returns a command that runs ``command`` until the thread that starts it ends."""
    return [sys.executable, "-I", "-S", "-c", _RUN_TIED, str(os.getpid()), *command]
