# SPDX-License-Identifier: Apache-2.0
"""Connectors that vLLM loads from this module, for tests of whole engines."""

import json
import os
from pathlib import Path
from typing import Any

from engine_worker import REPORT_VARIABLE, describe_process

from umbp.connector.connector import UMBPConnector


class SpyConnector(UMBPConnector):
    """The connector, and a report at every reset."""

    def __init__(self, vllm_config: object, role: object, kv_cache_config: object) -> None:
        # vLLM wants a constructor with these very names.
        super().__init__(vllm_config, role, kv_cache_config)

    def get_kv_connector_stats(self) -> Any:
        """Keeps a file beside the report while transfers are open. vLLM asks after every step."""
        if hasattr(self, "scheduler_side"):
            busy = Path(os.environ[REPORT_VARIABLE]).with_suffix(".busy")
            if self.has_pending_push_work():
                busy.touch()
            else:
                busy.unlink(missing_ok=True)
        return super().get_kv_connector_stats()

    def reset_cache(self) -> bool:
        """Writes the report and resets."""
        report = {**describe_process(), "counters": self.scheduler_side.counters()}
        Path(os.environ[REPORT_VARIABLE]).write_text(json.dumps(report))
        return super().reset_cache()
