# SPDX-License-Identifier: Apache-2.0
"""Counts the calls to umbp's functions while vLLM looks up and stores one block.

python benchmarks/calls.py [--list]

vLLM's real scheduler and a real worker share one process, with backend ``memory``. The prompt has
one full block and one token. Unlike times, counts can be compared between machines.
"""

import argparse
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import umbp
from benchmarks.control_plane.engine import BLOCK_TOKENS, MATCH, PlaneEngine, Shape
from benchmarks.control_plane.ours import UmbpInProcess

LOOKUP = "lookup"
WHOLE = "lookup and store"

_PACKAGE = str(Path(umbp.__file__).parent)
_TRANSFER_S = 0.2
"""Ample time to copy one small block. The worker polls only once, after this time."""


class Profile:
    """Counts how often each umbp function is called, in this thread and in new threads."""

    def __init__(self) -> None:
        self.calls = {LOOKUP: Counter[CodeType](), WHOLE: Counter[CodeType]()}
        self._counted: tuple[str, ...] = ()
        threading.setprofile(self._note)
        sys.setprofile(self._note)

    def _note(self, frame: FrameType, event: str, _: Any) -> None:
        code = frame.f_code
        # Whether comprehensions are calls depends on the Python version.
        if event == "call" and code.co_filename.startswith(_PACKAGE) and code.co_name[0] != "<":
            for name in self._counted:
                self.calls[name][code] += 1

    def count(self, function: Callable[..., Any], *names: str) -> Callable[..., Any]:
        """Wraps a function. The wrapper counts calls to umbp under each name in ``names``."""

        def counted(*arguments: Any) -> Any:
            before, self._counted = self._counted, names
            try:
                return function(*arguments)
            finally:
                self._counted = before

        return counted

    def close(self) -> None:
        """Stops counting."""
        sys.setprofile(None)
        threading.setprofile(None)


class OnePoll(UmbpInProcess):
    """Polls the worker only once per step, so that the number of calls is always the same."""

    def wait_for(self, worker: Any, jobs: int) -> tuple[Any, set[str]]:
        """See ``UmbpInProcess``."""
        time.sleep(_TRANSFER_S if jobs else 0)
        return super().wait_for(worker, jobs)


def count_calls() -> Mapping[str, Counter[CodeType]]:
    """Looks up and stores a prompt. Returns how often each function was called."""
    profile = Profile()
    engine = PlaneEngine(OnePoll(), Shape(tokens=BLOCK_TOKENS + 1))
    try:
        engine.add(BLOCK_TOKENS + 1, outputs=1)
        engine.run()  # The first request also pays for one-time work.
        connector = engine.connector
        setattr(connector, MATCH, profile.count(getattr(connector, MATCH), LOOKUP, WHOLE))
        # umbp reports once per second, so the calls for reports do not depend on the block.
        connector.get_kv_connector_stats = profile.count(connector.get_kv_connector_stats)
        engine.add(BLOCK_TOKENS + 1, outputs=1)
        profile.count(engine.step, WHOLE)()
    finally:
        profile.close()
        engine.close()
    return profile.calls


def main() -> int:
    """Counts the calls, prints them, and returns the exit status."""
    parser = argparse.ArgumentParser(description="Count the calls that one block takes.")
    parser.add_argument("--check", action="store_true", help="has no effect: calls have no limit")
    parser.add_argument("--list", action="store_true", help="also print every function")
    options = parser.parse_args()
    for name, functions in count_calls().items():
        calls, files = functions.total(), {code.co_filename for code in functions}
        print(f"{name:18}{calls:5} calls {len(functions):5} functions {len(files):4} files")
        if options.list:
            for code, count in functions.items():
                file = Path(code.co_filename).relative_to(_PACKAGE)
                print(f"{count:9}  {file}:{code.co_firstlineno} {code.co_name}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
