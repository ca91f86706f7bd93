# SPDX-License-Identifier: Apache-2.0
"""What a worker knows of its model, as a table. An event without a row changes nothing.

A read of the weights stops the engine. So if a program keeps changing the model, the worker reads
it once, and then assumes a change until a request has ended, or a reset has found none.
"""

from typing import Final, Literal

WatchState = Literal[
    "STARTED",  # No step has run.
    "KNOWN",  # The last snapshot describes the model.
    "JUST_READ",  # Like KNOWN, but a change has cost a read, and no request has ended since.
    "CHANGED",  # The next reset ends the epoch. The worker has no snapshot.
    "UPDATING",  # Like CHANGED, but no request has ended since the last read.
]
WatchEvent = Literal["UpdateEnded", "ChangeAssumed", "StepBegan", "ProgramRan", "CacheReset"]
WatchEffect = Literal["compare", "assume a change", None]

WATCH_TABLE: Final[list[tuple[WatchEvent, list[WatchState], WatchState, WatchEffect]]] = [
    ("UpdateEnded", ["JUST_READ"], "KNOWN", None),
    ("UpdateEnded", ["UPDATING"], "CHANGED", None),
    ("ChangeAssumed", ["KNOWN"], "CHANGED", None),
    ("ChangeAssumed", ["JUST_READ"], "UPDATING", None),
    ("StepBegan", ["STARTED"], "KNOWN", "compare"),
    ("ProgramRan", ["KNOWN"], "KNOWN", "compare"),
    ("CacheReset", ["STARTED", "KNOWN", "JUST_READ"], "KNOWN", "compare"),
    ("CacheReset", ["CHANGED"], "JUST_READ", "compare"),
    ("CacheReset", ["UPDATING"], "UPDATING", "assume a change"),
]
WATCH_DISPATCH: Final = {(state, row[0]): row[2:] for row in WATCH_TABLE for state in row[1]}
