# SPDX-License-Identifier: Apache-2.0
"""Reads what an engine has recorded: its trace, its log of lookups, and its spans."""

import json
from pathlib import Path

from lab.sim.memory import OracleError
from soak.engine import ScenarioEngine
from soak.watcher import Watcher
from umbp.connector.setup import LOOKUPS_SUFFIX, TRACE_SUFFIX
from umbp.trace.replay import play


class WrongRecord(OracleError):
    """A record does not say what has happened."""


class RecordsAgree(Watcher):
    """A trace replays alike, lookups name real requests, and each request has its spans."""

    promise = "traces, logs and spans are right"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self._folder = engine.world.model.options.report_dir
        self.applies = bool(self._folder or engine.options.has_spans)

    def after_close(self) -> None:
        engine = self.engine
        if not self.applies or engine.stopped:
            return
        self.judged.update(engine.requests)
        lengths = {(str(one.request_id), one.prompt_tokens) for one in engine.requests}
        for file in self._files(TRACE_SUFFIX):
            for line in play(file.read_text().splitlines(), file.name):
                if line.difference:
                    raise WrongRecord(f"the trace replays otherwise: {line.difference}")
        for file in self._files(LOOKUPS_SUFFIX):
            for lookup in map(json.loads, file.read_text().splitlines()):
                is_known = (lookup["request"], lookup["prompt_tokens"]) in lengths
                if not is_known or lookup.get("hit_end_tokens", 0) > engine.options.max_tokens:
                    raise WrongRecord(f"the log has a lookup that no request has made: {lookup}")
        if engine.options.has_spans:
            sent = {str(one.whole.facts["umbp.request_id"]) for one in engine.site.spans}
            if lacking := {str(one.request_id) for one in engine.requests} - sent:
                raise WrongRecord(f"these requests have no spans: {sorted(lacking)}")

    def _files(self, suffix: str) -> list[Path]:
        return sorted(Path(self._folder).glob(f"*{suffix}*")) if self._folder else []
