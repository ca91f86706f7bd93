# SPDX-License-Identifier: Apache-2.0
"""The way to add a check to every scenario. ``runner.WATCHERS`` lists the checks."""

from typing import TYPE_CHECKING

from lab.sim.workers import SimBatch

if TYPE_CHECKING:
    from soak.engine import ScenarioEngine


class Watcher:
    """Watches one engine, whose scenario is ``engine.scenario``. It raises if a check fails.

    Attributes:
        promise: What it checks, for the soak's summary.
        applies: The promise holds for this scenario.
        judged: The requests for which it could have failed.
    """

    promise = ""

    def __init__(self, engine: "ScenarioEngine") -> None:
        self.engine = engine
        self.applies = True
        self.judged: set[object] = set()

    def after_schedule(self, batch: SimBatch) -> None:
        """vLLM has planned a step."""

    def after_complete(self, batch: SimBatch) -> None:
        """vLLM has received the results of a step."""

    def before_close(self) -> None:
        """All work has ended, unless ``engine.stopped``."""

    def after_close(self) -> None:
        """The connector has shut down."""
