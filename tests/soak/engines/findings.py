# SPDX-License-Identifier: Apache-2.0
"""What ends a scenario."""

from typing import Final

WRONG_ANSWER: Final = "wrong answer"
LOST_HIT: Final = "lost hit"
FEWER_HITS: Final = "fewer hits than without umbp"
REFUSED_RESET: Final = "refused reset"
FORBIDDEN_HIT: Final = "hit without stored KV"
LOST_FILE: Final = "lost file of a user"
HANG: Final = "hang"
CRASH: Final = "crash"
INTERNAL_FAULT: Final = "umbp counts an internal fault"
SOAK_ERROR: Final = "error of the soak"


class Finding(Exception):
    """An engine has broken a promise. ``kind`` is one of the names above."""

    def __init__(self, kind: str, details: str) -> None:
        super().__init__(f"{kind}: {details}")
        self.kind = kind
