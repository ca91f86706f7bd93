# SPDX-License-Identifier: Apache-2.0
"""What a worker knows of its model, as a table. An event without a row changes nothing.

A read of the weights stops the engine. So if a program keeps changing the model, the worker reads
it once, and then assumes a change until a request has ended, or a reset has found none.
"""

from typing import Final, Literal

WatchState = Literal[
    "STARTED",  # No step has run.
    "KNOWN",  # The last snapshot describes the model.
    "CALLED",  # A call may have changed the model since.
    "JUST_READ",  # Like KNOWN, but a call or a change has cost a read, and no request has ended.
    "CHANGED",  # The next reset ends the epoch. The worker has no snapshot, and watches no call.
    "UPDATING",  # Like CHANGED, but no request has ended since the last read.
]
WatchEvent = Literal["UpdateEnded", "TensorUsed", "ChangeKnown", "StepBegan", "CacheReset"]
WatchEffect = Literal["compare", "assume a change", None]

WATCH_TABLE: Final[list[tuple[WatchEvent, list[WatchState], WatchState, WatchEffect]]] = [
    ("UpdateEnded", ["JUST_READ"], "KNOWN", None),
    ("UpdateEnded", ["UPDATING"], "CHANGED", None),
    ("TensorUsed", ["STARTED", "KNOWN"], "CALLED", None),
    ("TensorUsed", ["JUST_READ"], "UPDATING", "assume a change"),
    ("ChangeKnown", ["KNOWN", "CALLED"], "CHANGED", None),
    ("ChangeKnown", ["JUST_READ"], "UPDATING", None),
    ("StepBegan", ["STARTED"], "KNOWN", "compare"),
    ("StepBegan", ["CALLED"], "JUST_READ", "compare"),
    ("CacheReset", ["STARTED", "KNOWN", "JUST_READ"], "KNOWN", "compare"),
    ("CacheReset", ["CALLED", "CHANGED"], "JUST_READ", "compare"),
    ("CacheReset", ["UPDATING"], "UPDATING", "assume a change"),
]
WATCH_DISPATCH: Final = {(state, row[0]): row[2:] for row in WATCH_TABLE for state in row[1]}
